//! Cancel and terminate requests, and the signals of timeouts.
#![allow(unsafe_code)]

use std::ffi::c_int;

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

/// The set of these signals.
pub fn signal_set(signals: impl IntoIterator<Item = c_int>) -> libc::sigset_t {
    // SAFETY: `sigemptyset` initialises the local set.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        for signal in signals {
            libc::sigaddset(&mut set, signal);
        }
        set
    }
}

/// Keeps timeouts from setting this process's latch until it is dropped, which resets the latch.
///
/// PostgreSQL leaves the kernel's timer running when a timeout is disabled, and sets the latch when the signal comes.
pub(crate) struct DeferredTimeouts {
    former_mask: libc::sigset_t,
}

impl DeferredTimeouts {
    pub(crate) fn begin() -> Self {
        let mut former_mask = signal_set([]);
        // SAFETY: both sets are local and initialised.
        unsafe {
            libc::pthread_sigmask(libc::SIG_BLOCK, &signal_set([libc::SIGALRM]), &mut former_mask)
        };
        Self { former_mask }
    }
}

impl Drop for DeferredTimeouts {
    fn drop(&mut self) {
        // SAFETY: the set is initialised, and `MyLatch` belongs to this process. A pending signal is handled before
        // `pthread_sigmask` returns.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &self.former_mask, std::ptr::null_mut());
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
    }
}
