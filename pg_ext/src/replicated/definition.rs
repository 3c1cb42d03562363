//! Making a table a replicated one.
#![allow(unsafe_code)]

use std::ffi::CString;

use cluster::TableId;
use cluster::ddl::{NodeCommand, TableLock};
use cluster::metadata::TokenId;
use cluster::row_log::{RowLogId, TableLog};
use cluster::sharding::TableDefinition;
use pgrx::prelude::*;

use super::alter::check_result;
use super::lock::before_change;
use super::partitions::{has_default, parent_in};
use crate::catalog::{
    ActingAs, ReplicatedTable, definition_of_replicated, next_table_id, plans, qualified_name,
    register_replicated,
};
use crate::ddl::{
    Finish, OwnWork, REPLICATED, Step, common_tablespace_of, fence_referenced, keep_off, lock_ddl,
    needs_upgrade, refuse_reference_from_outside, register_owned_sequences, share_used_sequences,
    without_ours,
};
use crate::membership;
use crate::peers;
use crate::report::Report;
use crate::{row_log, schema_change};

/// What the names of our triggers begin with.
pub const TRIGGER_PREFIX: &str = "shardman_";

/// The names of those triggers.
pub fn own_triggers() -> [String; 5] {
    ["lock", "insert", "update", "delete", "truncate"].map(|it| format!("{TRIGGER_PREFIX}{it}"))
}

/// A table that PostgreSQL has just created from `WITH (replicated)`.
pub struct CreatedReplicated {
    namespace: pg_sys::Oid,
    name: CString,
    log: Option<RowLogId>,
}

/// Looks at a CREATE TABLE that asks for a replicated table.
///
/// # Safety
/// `pstmt` is valid and `statement` its CreateStmt.
pub unsafe fn before_create(
    pstmt: *mut pg_sys::PlannedStmt,
    statement: *mut pg_sys::CreateStmt,
    log: Option<&str>,
) -> Result<Step, Report> {
    // SAFETY: the caller's.
    unsafe {
        let parent = parent_in(statement)?;
        if parent.is_some() || !(*statement).partspec.is_null() {
            check_partitions(log.is_some())?;
        }
        REPLICATED.check(statement, parent.is_some())?;
        refuse_reference_from_outside(statement.cast())?;
        membership::my_identity()?;
        let mut existing = pg_sys::InvalidOid;
        let namespace = pg_sys::RangeVarGetAndCheckCreationNamespace(
            (*statement).relation,
            pg_sys::NoLock as i32,
            &mut existing,
        );
        if pg_sys::isAnyTempNamespace(namespace) {
            return Err(REPLICATED.not_permanent("a temporary"));
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        let create: *mut pg_sys::CreateStmt = (*copy).utilityStmt.cast();
        (*create).options = without_ours((*create).options);
        if existing == pg_sys::InvalidOid {
            lock_ddl()?;
            // Another transaction may have taken the name meanwhile.
            existing = pg_sys::get_relname_relid((*(*statement).relation).relname, namespace);
        }
        if existing != pg_sys::InvalidOid {
            // PostgreSQL says so: an error, or a notice under IF NOT EXISTS.
            return Ok(Step::Run { statement: copy, finish: None });
        }
        let log = log.map(row_log::id_of).transpose()?;
        if let Some(parent) = parent {
            if has_default(parent)? {
                all_nodes_present("create a partition beside a default one")?;
            }
            keep_off(parent, TableLock::AccessExclusive)?;
            before_change(parent)?;
        }
        if log.is_some() {
            fence_referenced(statement.cast())?;
        }
        let name = std::ffi::CStr::from_ptr((*(*statement).relation).relname).to_owned();
        let created = CreatedReplicated { namespace, name, log };
        Ok(Step::Run { statement: copy, finish: Some(Finish::CreateReplicated(created)) })
    }
}

impl CreatedReplicated {
    /// Registers it and makes the same everywhere else. The DDL lock is held.
    pub fn finish(&self) -> Result<(), Report> {
        // SAFETY: makes the table visible; a syscache look-up by name.
        let rel = unsafe {
            pg_sys::CommandCounterIncrement();
            pg_sys::get_relname_relid(self.name.as_ptr(), self.namespace)
        };
        let shape = TokenId::default();
        let table = ReplicatedTable { table_id: next_table_id()?, rel, log: self.log, shape };
        register(table.table_id, rel, self.log.map(|log| TableLog { log, shape }))?;
        if self.log.is_some() {
            row_log::check_table(rel)?;
            row_log::record_creation(table.table_id);
        }
        register_owned_sequences(rel)?;
        share_used_sequences(rel)?;
        make_elsewhere(table)
    }
}

/// How another node makes its copy. A tablespace of this server alone is no part of it.
pub fn definition_for_others(table: ReplicatedTable) -> Result<TableDefinition, Report> {
    let tablespace = common_tablespace_of(table.rel)?;
    Ok(TableDefinition { tablespace, ..definition_of_replicated(table)? })
}

/// Makes a table that is registered here on all other nodes, without rows.
pub fn make_elsewhere(table: ReplicatedTable) -> Result<(), Report> {
    check_result(table)?;
    crate::ddl::check_partition_key(table.rel)?;
    let definition = definition_for_others(table)?;
    let foreign_keys = definition.foreign_keys.clone();
    peers::tell_all(&NodeCommand::CreateTable(definition))?;
    if foreign_keys.is_empty() {
        return Ok(());
    }
    peers::tell_all(&NodeCommand::AddForeignKeys { table: table.table_id, foreign_keys })
}

/// Enters a table of this node, with its triggers.
pub fn register(table: TableId, rel: pg_sys::Oid, log: Option<TableLog>) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    add_triggers(rel)?;
    register_replicated(table, rel, log)
}

/// Makes the triggers that `pg_upgrade` has left out, as it does with all internal ones. To be called before this node serves.
pub fn restore_triggers() -> Result<(), Report> {
    let lacking = plans::look_up::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(
             SELECT c.oid FROM shardman.replicated_table AS t JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) t.rel
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid OPERATOR(pg_catalog.=) c.oid
                                   AND tgfoid OPERATOR(pg_catalog.=) 'shardman.replicate_changes()'::pg_catalog.regprocedure))",
        &[],
    )?;
    let _own_work = OwnWork::begin();
    lacking.into_iter().flatten().try_for_each(add_triggers)
}

/// Triggers that no user sees, is given a copy of, or may switch off; and that
/// fire whatever `session_replication_role` says.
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
    Spi::run_with_args(
        "UPDATE pg_catalog.pg_trigger SET tgisinternal = true, tgenabled = 'A'
         WHERE tgrelid OPERATOR(pg_catalog.=) $1
           AND tgfoid OPERATOR(pg_catalog.=) ANY (ARRAY[
               'shardman.lock_replicated_table()'::pg_catalog.regprocedure,
               'shardman.replicate_changes()'::pg_catalog.regprocedure]::pg_catalog.oid[])",
        &[rel.into()],
    )?;
    // SAFETY: the table exists and is locked by us.
    unsafe {
        pg_sys::CacheInvalidateRelcacheByRelid(rel);
        pg_sys::CommandCounterIncrement();
    }
    Ok(())
}

/// Refuses partitions where they cannot be kept.
pub fn check_partitions(has_log: bool) -> Result<(), Report> {
    if has_log {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "a table with a log cannot be partitioned",
        )
        .hint("Leave out PARTITION BY, or the log."));
    }
    needs_upgrade("a replicated table with partitions")
}

/// Refuses what a node that is away could not do later: it needs the rows.
pub fn all_nodes_present(what: &str) -> Result<(), Report> {
    let missing = schema_change::missing_members()?;
    let Some(node) = missing.first() else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("cannot {what} while node {node} is away"),
    )
    .hint("Retry when the node is back; shardman.nodes shows the state of all nodes."))
}
