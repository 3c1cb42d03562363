//! The snapshot of a COPY with WHERE.
//!
//! No executor holds it while the condition is evaluated. Without this, STABLE functions would see on other nodes
//! what the statement has written there meanwhile.

use fdw::session;
use pgrx::pg_sys::{Node, NodeTag};
use pgrx::prelude::*;

/// The snapshot of a COPY. It has no destructor, so an error may jump over it: the abort releases both parts.
#[derive(Clone, Copy)]
pub struct CopySnapshot {
    here: pg_sys::Snapshot,
    owner: pg_sys::MemoryContext,
}

#[allow(unsafe_code)]
impl CopySnapshot {
    /// Shares the active snapshot with other nodes, if the statement is such a COPY.
    ///
    /// # Safety
    /// `statement` is a valid utility statement that is about to run.
    pub unsafe fn begin(statement: *mut Node) -> Option<CopySnapshot> {
        // SAFETY: the cast follows the tag. The snapshot is registered for as long as the memory context lives.
        unsafe {
            let has_condition = (*statement).type_ == NodeTag::T_CopyStmt
                && !(*statement.cast::<pg_sys::CopyStmt>()).whereClause.is_null();
            if !has_condition || !pg_sys::ActiveSnapshotSet() {
                return None;
            }
            let here = pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot());
            let size = pg_sys::ALLOCSET_SMALL_INITSIZE as usize;
            let name = c"shardman snapshot of COPY".as_ptr();
            let owner = pg_sys::AllocSetContextCreateInternal(
                pg_sys::CurTransactionContext,
                name,
                0,
                size,
                size,
            );
            session::share_active_snapshot(owner);
            Some(CopySnapshot { here, owner })
        }
    }

    /// # Safety
    /// Called once, when the statement has run without an error.
    pub unsafe fn end(self) {
        // SAFETY: COPY does not end its transaction, so both parts are still there.
        unsafe {
            pg_sys::MemoryContextDelete(self.owner);
            pg_sys::UnregisterSnapshot(self.here);
        }
    }
}
