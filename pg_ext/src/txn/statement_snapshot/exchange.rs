//! Replaces the snapshot of a statement that is about to be started.
#![allow(unsafe_code)]

use std::ffi::CStr;

use cluster::txn::SnapshotName;
use pg::lists::cells;
use pgrx::prelude::*;

/// Gives a statement a snapshot taken now; false if its own is in use elsewhere,
/// too, as that of a stable function, which is its caller's.
///
/// A request for the newest version of a row needs none, and keeps its own: a later snapshot would not see the version
/// that the search begins with, and the row would count as deleted.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn renew_snapshot(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: `statement` has its snapshot and has not been started yet.
    unsafe {
        asks_for_newest(statement) || exchange(statement, || pg_sys::GetTransactionSnapshot())
    }
}

/// SAFETY: `statement` is valid.
unsafe fn asks_for_newest(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a statement of the portal has an active portal, whose name is a C string.
    unsafe {
        is_the_portals(&*statement)
            && CStr::from_ptr((*pg_sys::ActivePortal).name)
                .to_str()
                .is_ok_and(SnapshotName::is_for_newest)
    }
}

/// Renews the active snapshot, with which a utility statement reads; false if there is none.
pub fn renew_active_snapshot() -> bool {
    // SAFETY: the stack of snapshots keeps its height.
    unsafe {
        if !pg_sys::ActiveSnapshotSet() {
            return false;
        }
        pg_sys::PopActiveSnapshot();
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
    }
    true
}

/// Gives a statement the latest snapshot, whatever the isolation level. One of a stable function keeps its caller's.
///
/// # Safety
/// `statement` is about to be started.
pub unsafe fn take_latest(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: `statement` has its snapshot and has not been started yet.
    unsafe { exchange(statement, || pg_sys::GetLatestSnapshot()) };
}

/// Gives a statement another snapshot; false if its own is in use elsewhere, too.
///
/// # Safety
/// `statement` is about to be started, and `other` returns a valid snapshot.
pub(super) unsafe fn exchange(
    statement: *mut pg_sys::QueryDesc,
    other: impl FnOnce() -> pg_sys::Snapshot,
) -> bool {
    // SAFETY: the snapshot on top of the stack was pushed for this statement, which
    // has registered it; both references are exchanged.
    unsafe {
        if pg_sys::IsInParallelMode() || !has_own_snapshot(statement) {
            return false;
        }
        pg_sys::PopActiveSnapshot();
        pg_sys::UnregisterSnapshot((*statement).snapshot);
        pg_sys::PushActiveSnapshot(other());
        (*statement).snapshot = pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot());
        true
    }
}

/// Whether the snapshot on top of the stack was pushed for this statement alone:
/// by the portal that runs it, or by an owner that holds it nowhere else.
///
/// SAFETY: `statement` is valid.
unsafe fn has_own_snapshot(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a portal's statements are valid while it is active.
    unsafe {
        let snapshot = (*statement).snapshot;
        if !pg_sys::ActiveSnapshotSet() || pg_sys::GetActiveSnapshot() != snapshot {
            return false;
        }
        let portal = pg_sys::ActivePortal.as_ref();
        // A procedure's portal keeps a pointer to the one it evaluates expressions with.
        let is_kept = portal.is_some_and(|portal| portal.portalSnapshot == snapshot);
        is_the_portals(&*statement)
            || ((*snapshot).active_count == 1 && (*snapshot).regd_count == 1 && !is_kept)
    }
}

/// Whether the active portal runs this statement itself, rather than through a function. Raises no error.
pub fn is_the_portals(statement: &pg_sys::QueryDesc) -> bool {
    // SAFETY: a portal and its list of plans are valid while it is active.
    unsafe {
        let portal = pg_sys::ActivePortal.as_ref();
        portal.is_some_and(|it| {
            cells::<pg_sys::PlannedStmt>(it.stmts).any(|plan| plan == statement.plannedstmt)
        })
    }
}
