//! LOCK TABLE does not reach a node that is down. If that node returns, its clients can write its partitions, so the
//! transaction that holds the lock must not use them.

use cluster::NodeId;
use pg::Report;
use pg::relation::printed_name;
use pg::session::is_background_worker;
use pg::txn_local::{InTransaction, TxnLocal};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::target::relations_of;
use crate::node::member_list::wait_for_returned_nodes;

/// A table that a transaction has locked without the partitions of one node.
#[derive(Clone, Copy, PartialEq)]
struct Missed {
    table: pg_sys::Oid,
    node: NodeId,
}

thread_local! {
    static MISSED: TxnLocal<Vec<Missed>> = const { TxnLocal::unset() };
}

/// Records the nodes that a LOCK TABLE will miss because they are down. It is called right before the statement is
/// sent, since a node may go down while the statement waits for its local locks.
///
/// # Safety
/// `lock` is a valid statement that is running.
#[allow(unsafe_code)]
pub unsafe fn note(lock: *mut pg_sys::LockStmt) -> Result<(), Report> {
    // SAFETY: the statement is valid.
    let (tables, mode) = unsafe { (relations_of(lock.cast())?, (*lock).mode) };
    // Weaker locks keep no writer out, and a job knows which nodes it needs.
    if mode < pg_sys::ShareLock as i32 || is_background_worker() {
        return Ok(());
    }
    wait_for_returned_nodes()?;
    let registry = registry()?;
    for table in tables {
        let nodes = registry.table_of(table).and_then(|it| registry.placement(it.group_id));
        for &node in nodes.into_iter().flatten() {
            if registry.member(node).is_some_and(|it| it.is_down) {
                let missed = Missed { table, node };
                MISSED.with_current(|all| {
                    all.retain(|it| *it != missed);
                    all.push(missed);
                });
            }
        }
    }
    Ok(())
}

/// Refuses the use of a node that lacks a lock of this transaction.
pub fn check_missed_locks(node: NodeId) -> Result<(), Report> {
    match MISSED.with_current(|all| all.iter().copied().find(|it| it.node == node)) {
        Some(missed) => Err(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!(
                "the lock on table {} does not hold on node {node}",
                printed_name(missed.table)
            ),
        )
        .detail("The node was down when the table was locked.")
        .hint("Run the transaction again when the node is back.")),
        None => Ok(()),
    }
}
