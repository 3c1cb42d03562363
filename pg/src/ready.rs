//! A hook for the moment between two transactions at which a backend tells its client that it is ready.
//!
//! PostgreSQL has none. Its transaction callbacks come too early: settings get their final values after them.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_char, c_int};

use crate::compat::raw::{CommMethods, PqCommMethods};

const READY_FOR_QUERY: c_char = b'Z' as c_char;
const IDLE: c_char = b'I' as c_char;

/// PostgreSQL's functions with ours for a message.
static mut HOOKED: Option<CommMethods> = None;

#[derive(Clone, Copy)]
struct Hook {
    outer: *const CommMethods,
    step: fn(),
}

thread_local! {
    static HOOK: Cell<Option<Hook>> = const { Cell::new(None) };
}

/// Has `step` run before each ReadyForQuery outside a transaction. Only the first call in a backend counts.
///
/// # Safety
/// This is a client's backend, and no COPY is sending to it.
pub unsafe fn before_ready(step: fn()) {
    if HOOK.get().is_some() {
        return;
    }
    // SAFETY: only this backend's main thread uses the variables, and nobody is going to restore the former functions.
    unsafe {
        HOOK.set(Some(Hook { outer: PqCommMethods, step }));
        let hooked = &raw mut HOOKED;
        PqCommMethods = (*hooked).insert(CommMethods { put_message, ..*PqCommMethods });
    }
}

/// A frame without destructors.
unsafe extern "C-unwind" fn put_message(kind: c_char, body: *const c_char, length: usize) -> c_int {
    let Some(Hook { outer, step }) = HOOK.get() else { return 0 };
    // SAFETY: the body of ReadyForQuery is one byte, and PostgreSQL may raise an error before it sends a message.
    unsafe {
        if kind == READY_FOR_QUERY && *body == IDLE {
            crate::callback(|| {
                step();
                Ok(())
            });
        }
        ((*outer).put_message)(kind, body, length)
    }
}
