//! Errors are changed as they pass by.
//!
//! An error context callback at the far end of the backend's stack of such sees every
//! error before anybody can catch it, and may change it: `errfinish` calls it while the
//! report is still open. No hook does: PL/pgSQL catches errors before the log's.
#![allow(unsafe_code)]

mod names;

use std::cell::Cell;
use std::ffi::c_void;
use std::ptr::null_mut;

use pgrx::pg_sys;

use crate::{coming_from, deadlock, standby};

/// Sees to it that this backend's errors pass by us. Everything that catches
/// errors brings back the stack of error contexts as it was, and an error that
/// reaches the main loop empties it; so this is called wherever a transaction or
/// a part of one ends, which is outside of all that, and again when a
/// transaction turns out to be distributed. An error in a transaction that has failed ends nothing,
/// so this is also called when such a transaction is left, or its savepoint begins again.
pub fn listen() {
    static mut CONTEXT: pg_sys::ErrorContextCallback = pg_sys::ErrorContextCallback {
        previous: null_mut(),
        callback: Some(on_error),
        arg: null_mut(),
    };
    // SAFETY: the backend has one thread; entries of the stack are valid while
    // they are on it. Ours stays the last one: a function that pops an entry goes on
    // with what that entry names as previous.
    unsafe {
        let ours = &raw mut CONTEXT;
        let mut link = &raw mut pg_sys::error_context_stack;
        while !(*link).is_null() {
            if *link == ours {
                return;
            }
            link = &raw mut (**link).previous;
        }
        *link = ours;
    }
}

/// A plain-old frame.
unsafe extern "C-unwind" fn on_error(_argument: *mut c_void) {
    // SAFETY: called by errfinish with a report open.
    unsafe {
        deadlock::pass_verdict();
        standby::explain_timeout();
        names::speak_the_users();
        coming_from::lead_on();
    }
}

pub unsafe extern "C-unwind" fn at_transaction(
    event: pg_sys::XactEvent::Type,
    _argument: *mut c_void,
) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        listen();
    }
    if event == XACT_EVENT_ABORT {
        listen_after_rollback();
    }
}

/// PostgreSQL has no event for the ROLLBACK of a failed transaction, but frees its memory then.
fn listen_after_rollback() {
    thread_local! {
        static IS_REGISTERED: Cell<bool> = const { Cell::new(false) };
    }
    unsafe extern "C-unwind" fn at_rollback(_argument: *mut c_void) {
        IS_REGISTERED.set(false);
        listen();
    }
    static mut CALLBACK: pg_sys::MemoryContextCallback = pg_sys::MemoryContextCallback {
        func: Some(at_rollback),
        arg: null_mut(),
        next: null_mut(),
    };
    if !IS_REGISTERED.replace(true) {
        // SAFETY: a transaction that aborts has this context; the callback is on no list, and the call raises nothing.
        unsafe {
            pg_sys::MemoryContextRegisterResetCallback(
                pg_sys::TopTransactionContext,
                &raw mut CALLBACK,
            );
        }
    }
}

pub unsafe extern "C-unwind" fn at_subtransaction(
    event: pg_sys::SubXactEvent::Type,
    _mine: pg_sys::SubTransactionId,
    _parent: pg_sys::SubTransactionId,
    _argument: *mut c_void,
) {
    use pg_sys::SubXactEvent::{SUBXACT_EVENT_ABORT_SUB, SUBXACT_EVENT_START_SUB};
    if matches!(event, SUBXACT_EVENT_ABORT_SUB | SUBXACT_EVENT_START_SUB) {
        listen();
    }
}
