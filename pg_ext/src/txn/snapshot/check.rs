//! Refuses what an isolation level cannot guarantee over several nodes.

use cluster::NodeId;
use pg::Report;
use pg::transaction::{is_in_block, isolation};
use pgrx::prelude::*;

use super::current::{Current, current, remember};
use super::local_use::has_used_this_node;
use crate::node::session_kind::is_node_session;
use crate::rpc::peers::is_sending_ddl;
use crate::settings;

/// Refuses to begin a transaction on `node` if the local one's level could not
/// be kept. `others` counts the nodes that take part already.
pub fn check_access(node: NodeId, others: &dyn Fn() -> usize) -> Result<(), Report> {
    let level = isolation();
    if level < pg_sys::XACT_REPEATABLE_READ {
        return Ok(());
    }
    if is_sending_ddl() && !is_in_block() {
        return Ok(());
    }
    let current = current();
    if current == Current::Imported {
        return Err(imported());
    }
    if level == pg_sys::XACT_REPEATABLE_READ {
        match current {
            Current::Cluster(nodes) if nodes.contains(&node) => return Ok(()),
            // In a node session the coordinator is responsible for the snapshot's nodes.
            Current::Cluster(_) if !is_node_session() => return Err(not_in_snapshot(node)),
            _ if !settings::global_snapshot() => return Ok(()),
            _ => {}
        }
    }
    if others() > 0 || has_used_this_node() {
        return Err(several_nodes(level));
    }
    remember(Current::OneNode);
    Ok(())
}

/// Refuses SET TRANSACTION SNAPSHOT in a transaction that has its snapshot
/// already, with a better reason than PostgreSQL's.
pub fn check_import() -> Result<(), Report> {
    if !matches!(current(), Current::Cluster(_)) {
        return Ok(());
    }
    Err(Report::not_supported("cannot import a snapshot into a transaction that has a snapshot of the cluster",
    )
    .detail("REPEATABLE READ took it when it came into force; an exported snapshot is of one node only.")
    .hint("SET shardman.global_snapshot = off before the transaction begins."))
}

/// Checks the isolation level before a commit. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    if event == pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT
        && isolation() >= pg_sys::XACT_REPEATABLE_READ
    {
        // SAFETY: PRE_COMMIT may raise, and this frame has nothing to drop.
        unsafe { pg::callback(|| Ok(check_commit()?)) }
    }
}

/// A transaction that used another node alone may have come back to this one.
fn check_commit() -> Result<(), Report> {
    if current() == Current::OneNode && has_used_this_node() {
        return Err(several_nodes(isolation()));
    }
    Ok(())
}

fn several_nodes(level: u32) -> Report {
    let unsupported = PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED;
    if level == pg_sys::XACT_SERIALIZABLE {
        return Report::new(
            unsupported,
            "a SERIALIZABLE transaction cannot use more than one node",
        )
        .detail("Each node sees only its own part of the conflicts between transactions.")
        .hint("Use REPEATABLE READ, or run it on the node that holds all its rows.");
    }
    Report::new(
        unsupported,
        "cannot use more than one node under REPEATABLE READ without a snapshot of the cluster",
    )
    .detail("The snapshot is taken by BEGIN or SET TRANSACTION; a statement by itself has none.")
    .hint("Run it between BEGIN ISOLATION LEVEL REPEATABLE READ and COMMIT, or use READ COMMITTED.")
}

fn imported() -> Report {
    Report::not_supported("cannot use other nodes with an imported snapshot")
        .detail("An exported snapshot is of one node only.")
        .hint("Use BEGIN ISOLATION LEVEL REPEATABLE READ, which takes a snapshot of the cluster.")
}

fn not_in_snapshot(node: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("node {node} is not part of the transaction's snapshot"),
    )
    .detail("It became a member after the transaction had begun.")
    .hint("Run the transaction again.")
}
