//! The restart of a utility statement that runs queries: EXECUTE, EXPLAIN, CALL, DO and COPY TO STDOUT.

use pgrx::pg_sys::{self, CommandDest, NodeTag, PlannedStmt};

use super::portal::KeptPortal;
use super::{Restart, copy_out};
use crate::compat::raw;

/// A utility statement that may be run again.
#[derive(Clone, Copy)]
pub struct UtilityRestart {
    kept: KeptPortal,
    /// Whether the statement sends its rows by itself. The others leave them in their portal's store.
    is_copy: bool,
}

impl UtilityRestart {
    /// Prepares the first attempt, which has to follow. Returns `None` for other kinds of statements.
    ///
    /// # Safety
    /// `plan` is a client's top-level utility statement that is about to run.
    pub unsafe fn begin(plan: *mut PlannedStmt) -> Option<UtilityRestart> {
        // SAFETY: the cast follows the tag.
        unsafe {
            let statement = (*plan).utilityStmt;
            let is_copy = match (*statement).type_ {
                NodeTag::T_ExecuteStmt
                | NodeTag::T_ExplainStmt
                | NodeTag::T_CallStmt
                | NodeTag::T_DoStmt => false,
                NodeTag::T_CopyStmt if is_for_client(&*statement.cast()) => true,
                _ => return None,
            };
            let kept = KeptPortal::of(plan)?;
            if is_copy {
                copy_out::hold_back();
            }
            Some(UtilityRestart { kept, is_copy })
        }
    }

    /// Analyses the statement again, and gives its portal a snapshot. Returns `None` if it has other columns now.
    ///
    /// # Safety
    /// [`Restart::roll_back`] was called, and the caller is a frame without destructors.
    pub unsafe fn start(self) -> Option<*mut PlannedStmt> {
        // SAFETY: the portal is active, and has no snapshot. `PortalRunUtility` pops the one that it gets here.
        unsafe {
            let portal = self.kept.portal;
            let plan = self.kept.plan(pg_sys::CmdType::CMD_UTILITY)?;
            raw::EnsurePortalSnapshotExists();
            if !(*portal).holdStore.is_null() {
                (*portal).holdSnapshot = pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot());
            }
            let (expected, columns) =
                ((*portal).tupDesc, raw::UtilityTupleDescriptor((*plan).utilityStmt));
            let is_alike = match expected.is_null() || columns.is_null() {
                true => expected == columns,
                false => pg_sys::equalTupleDescs(expected, columns),
            };
            is_alike.then_some(plan)
        }
    }
}

fn is_for_client(copy: &pg_sys::CopyStmt) -> bool {
    // SAFETY: only this backend's main thread writes the variable.
    let has_client = unsafe { pg_sys::whereToSendOutput } == CommandDest::DestRemote;
    !copy.is_from && copy.filename.is_null() && has_client
}

impl Restart for UtilityRestart {
    unsafe fn is_unnoticed(&self) -> bool {
        (!self.is_copy || copy_out::is_all_held()) && self.kept.is_alone_in_transaction()
    }

    unsafe fn roll_back(&mut self) {
        if self.is_copy {
            copy_out::discard();
        }
        let portal = self.kept.portal;
        // SAFETY: as in an abort, the contexts below the portal's hold only what the statement has used to run.
        unsafe {
            self.kept.roll_back(|| pg_sys::MemoryContextDeleteChildren((*portal).portalContext));
        }
    }
}
