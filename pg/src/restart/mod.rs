//! Runs a client's statement again in a new transaction, without the client's knowledge.
//!
//! A procedure may end its transaction while its portal is active, and `PortalRun` allows for that. This module does the
//! same from within `ExecutorRun` (`query`) and `ProcessUtility` (`utility`). The rollback is a real one, so it releases
//! all locks and undoes whatever the statement has done.
//!
//! Everything here is a frame without destructors.
#![allow(unsafe_code)]

mod copy_out;
mod portal;
mod query;
mod utility;

use std::ptr::from_ref;

use cee_scape::call_with_sigsetjmp;
use pgrx::pg_sys::{self, ErrorData};

pub use query::QueryRestart;
pub use utility::UtilityRestart;

use crate::compat::raw;

/// A statement that may be run again.
pub trait Restart: Copy {
    /// Whether the client would not notice a rollback: it has no row of the statement, and no other open portal.
    ///
    /// # Safety
    /// The statement has failed within [`catch_error`].
    unsafe fn is_unnoticed(&self) -> bool;

    /// Rolls the transaction back, and begins one of the same kind that has no snapshot and no lock.
    ///
    /// # Safety
    /// [`Self::is_unnoticed`] is true, and the transaction has done nothing before this statement.
    unsafe fn roll_back(&mut self);
}

/// Runs `work` as PG_TRY does. If it raises an error for which `is_wanted` is true, returns a copy in the active
/// portal's memory; the caller has to roll the transaction back or to raise it again. Other errors pass unchanged.
///
/// # Safety
/// A portal is active, and both functions and the caller are frames without destructors.
pub unsafe fn catch_error(
    work: impl FnOnce() + Copy,
    is_wanted: impl FnOnce(&ErrorData) -> bool + Copy,
) -> Option<*mut ErrorData> {
    // SAFETY: the jump buffer outlives `work`, and both stacks are restored on either path.
    unsafe {
        let stacks = (pg_sys::PG_exception_stack, pg_sys::error_context_stack);
        let memory = (*pg_sys::ActivePortal).portalContext;
        let has_failed = call_with_sigsetjmp(false, |buffer| {
            pg_sys::PG_exception_stack = from_ref(buffer).cast_mut().cast();
            work();
            0
        }) != 0;
        (pg_sys::PG_exception_stack, pg_sys::error_context_stack) = stacks;
        if !has_failed {
            return None;
        }
        let outer = pg_sys::MemoryContextSwitchTo(memory);
        let error = raw::CopyErrorData();
        if !is_wanted(&*error) {
            pg_sys::CurrentMemoryContext = outer;
            raw::pg_re_throw();
        }
        pg_sys::FlushErrorState();
        Some(error)
    }
}
