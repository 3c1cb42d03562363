//! Lets one function see, and change, every error of a backend before anything can catch it.
//!
//! `errfinish` calls error context callbacks while the report is still open, so ours stays at the far end of
//! their stack. No hook would do: PL/pgSQL catches errors before the hook of the server log sees them.

use std::cell::Cell;
use std::ffi::c_void;
use std::ptr::null_mut;
use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::transaction::Subtransaction;

#[allow(unsafe_code)]
static OBSERVER: OnceLock<unsafe fn()> = OnceLock::new();

/// Sets the function that is called while a report is open. It must hold no value with a destructor.
#[allow(unsafe_code)]
pub fn set_observer(observer: unsafe fn()) {
    OBSERVER.get_or_init(|| observer);
}

#[allow(unsafe_code)]
unsafe extern "C-unwind" fn call_observer(_argument: *mut c_void) {
    if let Some(observer) = OBSERVER.get() {
        // SAFETY: errfinish calls context callbacks while the report is open.
        unsafe { observer() }
    }
}

/// Ensures that the observer sees this backend's errors. Everything that catches errors brings back the stack of error
/// contexts as it was, and an error that reaches the main loop empties it; so this is called wherever a transaction or
/// a subtransaction ends, which is outside of all that, and again when a transaction turns out to be distributed. An
/// error in a transaction that has failed ends nothing, so this is also called when such a transaction is left, or its
/// savepoint begins again.
#[allow(unsafe_code)]
pub fn listen() {
    static mut CONTEXT: pg_sys::ErrorContextCallback = pg_sys::ErrorContextCallback {
        previous: null_mut(),
        callback: Some(call_observer),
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

/// The transaction callback that keeps [`listen`] in effect.
pub fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        listen();
    }
    if event == XACT_EVENT_ABORT {
        listen_after_rollback();
    }
}

/// PostgreSQL has no event for the ROLLBACK of a failed transaction, but frees its memory then.
#[allow(unsafe_code)]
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

/// The subtransaction callback that keeps [`listen`] in effect.
pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, _: Subtransaction) {
    use pg_sys::SubXactEvent::{SUBXACT_EVENT_ABORT_SUB, SUBXACT_EVENT_START_SUB};
    if matches!(event, SUBXACT_EVENT_ABORT_SUB | SUBXACT_EVENT_START_SUB) {
        listen();
    }
}
