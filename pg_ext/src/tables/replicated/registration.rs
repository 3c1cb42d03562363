//! Enters a replicated table into the catalogue and gives it its triggers.

use cluster::TableId;
use cluster::row_log::TableLog;
use pg::relation::qualified_name;
use pg::{Report, syscache, transaction};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, queries, register_replicated};

/// What the names of our triggers begin with.
pub const TRIGGER_PREFIX: &str = "shardman_";

/// The names of the internal triggers of a replicated table.
pub fn own_triggers() -> [String; 5] {
    ["lock", "insert", "update", "delete", "truncate"].map(|it| format!("{TRIGGER_PREFIX}{it}"))
}

/// Registers this node's copy of a replicated table, and creates its triggers.
pub fn register(table: TableId, rel: pg_sys::Oid, log: Option<TableLog>) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    add_triggers(rel)?;
    register_replicated(table, rel, log)
}

/// Makes the triggers that `pg_upgrade` has left out, as it does with all internal ones. To be called before this node
/// serves.
pub fn restore_triggers() -> Result<(), Report> {
    let lacking = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(
             SELECT c.oid FROM shardman.replicated_table AS t JOIN pg_class AS c ON c.oid = t.rel
             WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid
                                   AND tgfoid = 'shardman.replicate_changes()'::regprocedure))",
        &[],
    )?;
    let _own_work = OwnWork::begin();
    lacking.into_iter().flatten().try_for_each(add_triggers)
}

/// Creates triggers that users cannot see, copy or disable, and that fire regardless of `session_replication_role`.
fn add_triggers(rel: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let table = qualified_name(rel);
    let lock = "FOR EACH STATEMENT EXECUTE FUNCTION shardman.lock_replicated_table()";
    let ship = "FOR EACH STATEMENT EXECUTE FUNCTION shardman.replicate_changes()";
    let (old, new) = ("OLD TABLE AS old_rows", "NEW TABLE AS new_rows");
    for clause in [
        format!("lock BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table} {lock}"),
        format!("insert AFTER INSERT ON {table} REFERENCING {new} {ship}"),
        format!("update AFTER UPDATE ON {table} REFERENCING {old} {new} {ship}"),
        format!("delete AFTER DELETE ON {table} REFERENCING {old} {ship}"),
        format!("truncate AFTER TRUNCATE ON {table} {ship}"),
    ] {
        Spi::run(&format!("CREATE TRIGGER {TRIGGER_PREFIX}{clause}"))?;
    }
    keep_triggers_firing(rel)
}

/// Makes the table's replication triggers internal ones that always fire.
pub fn keep_triggers_firing(rel: pg_sys::Oid) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE pg_trigger SET tgisinternal = true, tgenabled = 'A'
         WHERE tgrelid = $1 AND tgfoid IN ('shardman.lock_replicated_table'::regproc, 'shardman.replicate_changes'::regproc)",
        &[rel.into()],
    )?;
    syscache::invalidate_relation(rel);
    transaction::next_command();
    Ok(())
}
