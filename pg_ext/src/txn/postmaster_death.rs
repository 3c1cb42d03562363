//! When the postmaster dies alone, its backends end wherever they wait. One that waits in
//! the callbacks of a COMMIT has committed: PostgreSQL would try to roll that back on the
//! way out, and PANIC. Such a process ends at once, as all do when a server crashes; the
//! next start recovers what is written.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::prelude::*;

/// Whether this process has registered [`at_exit`].
static IS_REGISTERED: AtomicBool = AtomicBool::new(false);

/// Registers [`at_exit`] at the first commit of a process. A frame without destructors.
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    // Exit callbacks run in reverse order, so ours is registered after PostgreSQL's own, which would roll back.
    if event == pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT
        && !IS_REGISTERED.swap(true, Ordering::Relaxed)
    {
        // SAFETY: in a process with transactions; PRE_COMMIT may raise.
        unsafe { pg_sys::before_shmem_exit(Some(at_exit), pg_sys::Datum::from(0usize)) }
    }
}

/// Exits at once if the postmaster has died during a commit. A frame without destructors.
unsafe extern "C-unwind" fn at_exit(_code: c_int, _argument: pg_sys::Datum) {
    // SAFETY: only this process's main thread writes the state that is read. Past its commit a transaction is not in
    // progress, but has its id; nothing ends a process there but the postmaster's death.
    unsafe {
        let is_ending = !pg_sys::IsTransactionState()
            && pg_sys::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId;
        if is_ending && is_postmaster_dead() {
            libc::_exit(2);
        }
    }
}

/// Whether the postmaster is dead. Checks its pipe, as PostgreSQL does: a process that dies closes its files before its
/// children have another parent.
fn is_postmaster_dead() -> bool {
    // SAFETY: a descriptor that every child of the postmaster has; one entry.
    unsafe {
        let fd = pg_sys::postmaster_alive_fds[0];
        let mut watched = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        libc::poll(&raw mut watched, 1, 0) > 0
    }
}
