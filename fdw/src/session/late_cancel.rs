//! Cancel requests that arrive when another node may have committed the transaction.
//!
//! Their error would deny that commit, so they are held off until the local transaction has ended. That has to begin
//! before the node's notices are shown, because PostgreSQL checks for interrupts after each message.

use std::cell::Cell;

use pgrx::pg_sys;

/// What becomes of such a request if the transaction commits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LateCancel {
    /// The request was meant for a statement that is over.
    Discard,
    /// The request stays pending, since a procedure may go on after its COMMIT.
    Keep,
}

thread_local! {
    static HELD: Cell<Option<LateCancel>> = const { Cell::new(None) };
}

/// Holds off cancel requests until the transaction ends.
#[allow(unsafe_code)]
pub fn hold_off_cancel(late: LateCancel) {
    if HELD.replace(Some(late)).is_none() {
        // SAFETY: this is what HOLD_CANCEL_INTERRUPTS does. `resume_cancel` balances it, or an error resets the counter.
        unsafe { pg_sys::QueryCancelHoldoffCount += 1 };
    }
}

/// Undoes [`hold_off_cancel`] when the transaction commits or aborts. Raises nothing.
#[allow(unsafe_code)]
pub fn resume_cancel(is_commit: bool) {
    let Some(late) = HELD.take().filter(|_| is_commit) else { return };
    // SAFETY: both are this process's variables, and nothing else holds off cancel requests across a commit.
    unsafe {
        pg_sys::QueryCancelHoldoffCount = pg_sys::QueryCancelHoldoffCount.saturating_sub(1);
        if late == LateCancel::Discard {
            pg_sys::QueryCancelPending = 0;
        }
    }
}
