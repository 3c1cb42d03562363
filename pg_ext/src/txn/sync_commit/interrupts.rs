//! Cancel and termination wait while a commit waits for this node's followers.
//!
//! PostgreSQL ends its wait for synchronous replication at either signal and makes the transaction visible, though a
//! failover would lose it. No hook lies in between. So both signals are blocked from the last moment before the commit
//! record until the wait is over. The wait itself ends when the followers confirm, or when the supervisor goes on
//! without them.
//!
//! Without a majority neither may happen, so a termination is let through after a timeout. The node then stops serving
//! until the followers have the commit: see `node::unconfirmed_commits`.

use std::cell::Cell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicU64, Ordering};

use pg::clock;
use pg::compat::{self, raw};
use pg::interrupts::signal_set;
use pgrx::prelude::*;

use crate::node::{serving, unconfirmed_commits};

/// How long a termination is deferred: longer than a node waits for a silent follower before it continues without it.
const TERMINATION_WAITS_MS: u64 = 5000;
/// The interval between two checks for a pending termination.
const CHECK_EVERY_MS: i32 = 250;

/// When a pending termination was first noticed, in milliseconds of `clock::now`; 0 if none was.
static TERMINATION_NOTICED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The signal mask from before, while the signals are blocked.
    static FORMER_MASK: Cell<Option<libc::sigset_t>> = const { Cell::new(None) };
    static TIMER: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Defers cancel and termination, also those that have come already, until [`resume`].
#[allow(unsafe_code)]
pub fn defer() {
    if FORMER_MASK.get().is_some() {
        return;
    }
    let timer = TIMER.get().unwrap_or_else(|| compat::register_timeout(check_termination));
    TIMER.set(Some(timer));
    TERMINATION_NOTICED.store(0, Ordering::Relaxed);
    compat::enable_timeout_every(timer, CHECK_EVERY_MS);
    // SAFETY: the sets are local. The two flags are written only by the handlers of the signals that
    // are blocked by then, and a signal that is raised again sets its flag when it is unblocked.
    unsafe {
        let mut former = std::mem::zeroed();
        libc::pthread_sigmask(
            libc::SIG_BLOCK,
            &signal_set([libc::SIGINT, libc::SIGTERM]),
            &mut former,
        );
        FORMER_MASK.set(Some(former));
        for (flag, signal) in [
            (&raw mut pg_sys::QueryCancelPending, libc::SIGINT),
            (&raw mut pg_sys::ProcDiePending, libc::SIGTERM),
        ] {
            if flag.read_volatile() != 0 {
                flag.write_volatile(0);
                libc::raise(signal);
            }
        }
    }
}

/// Delivers what was deferred. Raises no error.
///
/// A cancel is dropped if the client's statement is over: its error would deny the commit. A procedure
/// or a worker that goes on after the commit gets it.
#[allow(unsafe_code)]
pub fn resume() {
    let Some(former) = FORMER_MASK.take() else { return };
    if let Some(timer) = TIMER.get() {
        compat::disable_timeout(timer);
    }
    // SAFETY: the sets are local, and the variables belong to this backend. Pending signals are handled
    // before `pthread_sigmask` returns.
    unsafe {
        let was_open = |signal: &c_int| libc::sigismember(&former, *signal) == 0;
        let blocked = signal_set([libc::SIGINT, libc::SIGTERM].into_iter().filter(was_open));
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &blocked, std::ptr::null_mut());
        let is_backend = pg_sys::MyBackendType == pg_sys::BackendType::B_BACKEND;
        if is_backend && pg_sys::ActivePortal.is_null() {
            (&raw mut pg_sys::QueryCancelPending).write_volatile(0);
        }
    }
}

/// Lets a termination through that has waited long enough, or at once on a node that is fenced. Runs in a
/// signal handler.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn check_termination() {
    // SAFETY: only atomics, the clock and async-signal-safe calls are used; `die` is PostgreSQL's own
    // handler of SIGTERM. A process that commits has a PGPROC.
    unsafe {
        let mut pending = signal_set([]);
        libc::sigpending(&mut pending);
        if libc::sigismember(&pending, libc::SIGTERM) != 1 {
            return;
        }
        let now = clock::now();
        let first =
            TERMINATION_NOTICED.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        let is_due = now - first.err().unwrap_or(now) >= TERMINATION_WAITS_MS;
        // It is 0 until the wait has begun, and the commit's position is not known before.
        let commit = (&raw const (*pg_sys::MyProc).waitLSN).read_volatile();
        if commit != 0 && (is_due || serving::is_fenced()) {
            unconfirmed_commits::note(commit);
            raw::die(libc::SIGTERM);
        }
    }
}
