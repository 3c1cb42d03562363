//! Foreign keys under `ALTER TABLE … DISABLE TRIGGER ALL`.
//!
//! The triggers of a key are on partitions, which come and go, and a node may have none. So `shardman.disabled_key` says
//! on each node which keys are disabled at which table, and the triggers follow it.

use std::cell::RefCell;

use pg::relation::printed_name;
use pg::rows::parse_all;
use pg::{Report, syscache, transaction};
use pgrx::pg_sys::{self, Oid};
use pgrx::prelude::*;

use super::cache::{Cache, get_or_load};
use crate::catalog::queries;
use crate::catalog::relation::find_catalog;

/// Enables or disables a table's end of all its present foreign keys, on this node.
pub fn set_keys_enabled(rel: Oid, is_enabled: bool) -> Result<(), Report> {
    set_triggers(rel, true)?;
    queries::write_pinned(
        "DELETE FROM shardman.disabled_key AS d
         WHERE rel = $1 OR NOT EXISTS (SELECT FROM pg_constraint AS k WHERE k.oid = d.foreign_key)",
        &[rel.into()],
    )?;
    if !is_enabled {
        queries::write_pinned(
            "INSERT INTO shardman.disabled_key SELECT $1, oid FROM pg_constraint WHERE contype = 'f' AND $1 IN (conrelid, confrelid)",
            &[rel.into()],
        )?;
        set_triggers(rel, false)?;
    }
    syscache::invalidate_relation(rel);
    transaction::next_command();
    syscache::invalidate_catalog_snapshot();
    Ok(())
}

/// Disables the triggers that disabled keys have got since.
pub fn disable_new_triggers() -> Result<(), Report> {
    let mut tables = Vec::from_iter(disabled_keys()?.into_iter().map(|(rel, _)| rel));
    tables.dedup();
    tables.into_iter().try_for_each(|rel| set_triggers(rel, false))
}

/// Whether a key's triggers on a table fire, also under the session's `session_replication_role`.
#[allow(unsafe_code)]
pub fn is_enforced(rel: Oid, key: Oid) -> Result<bool, Report> {
    // SAFETY: only this process's main thread writes the setting.
    let role = unsafe { pg_sys::SessionReplicationRole as u32 };
    Ok(role != pg_sys::SESSION_REPLICATION_ROLE_REPLICA && !disabled_keys()?.contains(&(rel, key)))
}

/// Whether any key is disabled at a table.
pub fn has_disabled_keys(rel: Oid) -> Result<bool, Report> {
    Ok(disabled_keys()?.iter().any(|it| it.0 == rel))
}

/// Refuses to copy the definitions of these tables while a key from or to them is disabled: the copy would enforce it.
pub fn refuse_disabled_keys(rels: &[Oid]) -> Result<(), Report> {
    for (rel, key) in disabled_keys()? {
        let name = queries::look_up_pinned::<String>(
            "SELECT conname::text FROM pg_constraint WHERE oid = $1 AND ARRAY[conrelid, confrelid] && $2",
            &[key.into(), rels.to_vec().into()],
        )?;
        if let Some(name) = name {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "the triggers of foreign key \"{name}\" are disabled on table {}",
                    printed_name(rel)
                ),
            )
            .detail("This operation creates the key again, which would enable them.")
            .hint("Run ALTER TABLE … ENABLE TRIGGER ALL first."));
        }
    }
    Ok(())
}

/// The tables with disabled keys, in order, each with one such key.
fn disabled_keys() -> Result<Vec<(Oid, Oid)>, Report> {
    type Keys = Cache<(), Vec<(Oid, Oid)>>;
    thread_local! {
        static KNOWN: RefCell<Keys> = RefCell::default();
    }
    get_or_load(&KNOWN, (), || {
        let Some(catalog) = find_catalog(c"disabled_key") else { return Ok(Vec::new()) };
        parse_all(&queries::read_latest(
            catalog,
            "SELECT rel, foreign_key FROM shardman.disabled_key ORDER BY 1",
            &[],
        )?)
    })
}

/// Enables or disables the triggers that the recorded keys of a table have on it and on its partitions.
fn set_triggers(rel: Oid, is_enabled: bool) -> Result<(), Report> {
    let changed = queries::look_up_pinned::<Vec<Oid>>(
        "WITH changed AS (
             UPDATE pg_trigger AS t SET tgenabled = $2::\"char\"
             FROM shardman.disabled_key AS d
             WHERE d.rel = $1 AND t.tgenabled <> $2::\"char\"
               AND t.tgconstraint = ANY (d.foreign_key || ARRAY(
                       SELECT objid FROM pg_depend
                       WHERE refobjid = d.foreign_key AND refclassid = 'pg_constraint'::regclass AND classid = refclassid))
               AND $1 IN (t.tgrelid, pg_partition_root(t.tgrelid)::oid)
             RETURNING t.tgrelid)
         SELECT array_agg(DISTINCT tgrelid) FROM changed",
        &[rel.into(), if is_enabled { "O" } else { "D" }.into()],
    )?;
    changed.into_iter().flatten().for_each(syscache::invalidate_relation);
    transaction::next_command();
    Ok(())
}
