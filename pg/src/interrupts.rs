//! Cancel and terminate requests.
#![allow(unsafe_code)]

use pgrx::pg_sys;

/// True if `CHECK_FOR_INTERRUPTS` would act now: something is pending and
/// nothing holds it off. A wait that would not be processed must not stop for it.
pub fn interrupts_would_be_processed() -> bool {
    // SAFETY: reads of the backend's own variables on its main thread.
    unsafe {
        pg_sys::InterruptPending != 0
            && pg_sys::InterruptHoldoffCount == 0
            && pg_sys::CritSectionCount == 0
            && pg_sys::QueryCancelHoldoffCount == 0
    }
}

/// Whether this process has received a request to terminate, and has not acted on it yet.
pub fn is_termination_pending() -> bool {
    // SAFETY: a flag of this process, which a signal handler sets.
    unsafe { std::ptr::read_volatile(&raw const pg_sys::ProcDiePending) != 0 }
}

/// Whether this process has yet to act on a cancel, a statement timeout or a request to terminate.
pub fn is_cancel_or_termination_pending() -> bool {
    // SAFETY: a flag of this process, which a signal handler sets.
    let is_canceled =
        unsafe { std::ptr::read_volatile(&raw const pg_sys::QueryCancelPending) != 0 };
    is_canceled || is_termination_pending()
}

/// Acts on pending interrupts; raises (as a Rust panic, which the border turns
/// back) if one says so. Call with no lease or borrow held.
pub fn check_for_interrupts() {
    pgrx::check_for_interrupts();
}
