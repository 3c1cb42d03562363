//! Handles the outdated snapshot of a statement that has waited for this node to catch up.
//!
//! The snapshot shows the local copies as they were before they were made equal to those of the other nodes.
#![allow(unsafe_code)]

use pg::lists::cells;
use pg::relation::relation_of;
use pg::{Report, transaction};
use pgrx::prelude::*;

use crate::catalog::own_work::is_own_work;
use crate::catalog::{database, registry};
use crate::node::identity::my_identity_if_any;
use crate::txn::statement_snapshot::renew_snapshot;

/// Has a statement that reads copies see what this node has missed, or fail with 40001. Called for a statement that
/// began while the node did not serve.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn renew_snapshot_after_catch_up(
    statement: *mut pg_sys::QueryDesc,
) -> Result<(), Report> {
    if is_own_work() || !database::in_cluster_database() {
        return Ok(());
    }
    let registry = registry()?;
    // SAFETY: `statement` has its plan; a valid plan's range table holds RangeTblEntry nodes.
    unsafe {
        let mut read = cells::<pg_sys::RangeTblEntry>((*(*statement).plannedstmt).rtable);
        if !read.any(|entry| registry.triggered_of((*entry).relid).is_some()) {
            return Ok(());
        }
        let is_fixed = transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ;
        if !is_fixed && renew_snapshot(statement) {
            return Ok(());
        }
        check((*statement).snapshot)
    }
}

/// Fails with 40001 if the snapshot of a COPY, which is its portal's, may miss writes to a replicated table.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn check_copy(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: the tag names the struct.
    unsafe {
        if (*statement).type_ != pg_sys::NodeTag::T_CopyStmt || !pg_sys::ActiveSnapshotSet() {
            return Ok(());
        }
        let rel = relation_of((*statement.cast::<pg_sys::CopyStmt>()).relation);
        let registry = registry()?;
        match rel.and_then(|rel| registry.triggered_of(rel)) {
            Some(_) => check(pg_sys::GetActiveSnapshot()),
            None => Ok(()),
        }
    }
}

/// Nothing was missed if nobody has written anything here since the snapshot.
///
/// SAFETY: a valid snapshot, or null.
unsafe fn check(own: pg_sys::Snapshot) -> Result<(), Report> {
    // SAFETY: `own` is null or valid, and the latest snapshot is read at once.
    let is_current = unsafe {
        let latest = pg_sys::GetLatestSnapshot();
        own.is_null() || ((*own).xmax == (*latest).xmax && (*own).xcnt == (*latest).xcnt)
    };
    // A server without a cluster catches up with nobody.
    if is_current || my_identity_if_any()?.is_none() {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not read replicated tables as of the transaction's snapshot",
    )
    .detail("This node has been cut off from the others since, and may have missed writes.")
    .hint("Retry the transaction."))
}
