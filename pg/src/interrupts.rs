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

/// Blocks signals in this thread until it is dropped. Those that have come meanwhile are handled then.
pub struct BlockedSignals {
    former_mask: libc::sigset_t,
}

impl BlockedSignals {
    /// Blocks every signal that can be blocked.
    pub fn all() -> Self {
        let mut set = signal_set([]);
        // SAFETY: the set is local and initialised.
        unsafe { libc::sigfillset(&mut set) };
        Self::block(&set)
    }

    /// Blocks the signal of timeouts. PostgreSQL leaves the kernel's timer running when a timeout is disabled, and sets
    /// the latch when the signal comes.
    pub fn timeouts() -> Self {
        Self::block(&signal_set([libc::SIGALRM]))
    }

    fn block(set: &libc::sigset_t) -> Self {
        let mut former_mask = signal_set([]);
        // SAFETY: both sets are initialised.
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, set, &mut former_mask) };
        Self { former_mask }
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        // SAFETY: the set is initialised.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &self.former_mask, std::ptr::null_mut())
        };
    }
}
