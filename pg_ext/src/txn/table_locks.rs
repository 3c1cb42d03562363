//! Table locks come before a statement's snapshot, on other nodes too.
//!
//! A statement has its locks on its own node. The transaction that held them before may still be
//! prepared on another, where an earlier snapshot would see none of the rows that it has rewritten.

use cluster::NodeId;
use cluster::ddl::{NodeCommand, StatementLock};
use cluster::metadata::LogVersion;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::in_doubt;
use crate::catalog::{find_catalog, registry};
use crate::node::identity::my_identity;
use crate::node::serving;
use crate::rpc::peers;

/// The command that has `node` call [`wait_for_tables`] for those of a statement's tables of which it has rows.
pub fn ask_to_wait(
    node: NodeId,
    tables: &[(pg_sys::Oid, pg_sys::LOCKMODE)],
) -> Result<Option<String>, Report> {
    if transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ || !serving::all_have(LogVersion(3))
    {
        return Ok(None);
    }
    let (registry, me) = (registry()?, my_identity()?.node_id);
    let lock_of = |&(rel, mode)| {
        let table = registry.managed_id(rel)?;
        let placement = registry.table_of(rel).and_then(|it| registry.placement(it.group_id));
        let has_rows = |node| placement.is_none_or(|nodes| nodes.contains(&node));
        // TRUNCATE may leave out nodes without partitions, so a lock there does not keep it off.
        has_rows(node).then(|| StatementLock { table, mode, is_kept: !has_rows(me) })
    };
    let mut locks: Vec<_> = tables.iter().filter_map(lock_of).collect();
    locks.dedup();
    (!locks.is_empty()).then(|| peers::statement(&NodeCommand::WaitForTables { locks })).transpose()
}

/// Waits for the transactions whose locks conflict with these.
#[allow(unsafe_code)]
pub fn wait_for_tables(locks: &[StatementLock]) -> Result<(), Report> {
    for &StatementLock { table, mode, is_kept } in locks {
        let registry = registry()?;
        let Some(rel) = registry.managed_rel(table) else {
            // The transaction that has created the table is still prepared here.
            let catalogs =
                [c"sharded_table", c"replicated_table"].into_iter().filter_map(find_catalog);
            in_doubt::wait_for_prepared(&Vec::from_iter(catalogs))?;
            continue;
        };
        // SAFETY: guarded calls, which take any OID and check the mode; only a lock that was just taken is released.
        unsafe {
            if !pg_sys::ConditionalLockRelationOid(rel, mode) {
                in_doubt::wait_for_prepared(&[rel])?;
                // A change of a replicated table keeps this lock while it waits for the sender's.
                if registry.table_of(rel).is_none() {
                    continue;
                }
                pg_sys::LockRelationOid(rel, mode);
            }
            if !is_kept {
                pg_sys::UnlockRelationOid(rel, mode);
            }
        }
    }
    Ok(())
}
