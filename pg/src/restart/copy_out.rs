//! Holds back the first messages of COPY TO STDOUT, which begins to answer before it has run its query.
//!
//! They are sent when there are as many as PostgreSQL's own buffer takes, or with the message that ends the COPY, which
//! may be an error. So the hold ends by itself on every path.

use std::cell::{Cell, RefCell};
use std::ffi::{c_char, c_int};
use std::ptr::null;

use crate::compat::raw::{CommMethods, PqCommMethods};

/// The size of PostgreSQL's send buffer.
const MOST_BYTES: usize = 8192;

const COPY_OUT_RESPONSE: c_char = b'H' as c_char;
const COPY_DATA: c_char = b'd' as c_char;
const NOTICE_RESPONSE: c_char = b'N' as c_char;

/// PostgreSQL's functions with ours for a message.
static mut HOLDING: Option<CommMethods> = None;

#[derive(Default)]
struct Held {
    messages: Vec<(c_char, Vec<u8>)>,
    bytes: usize,
}

thread_local! {
    /// The functions that were in use before the hold; null without one.
    static OUTER: Cell<*const CommMethods> = const { Cell::new(null()) };
    static HELD: RefCell<Held> = RefCell::default();
}

/// Begins the hold.
///
/// SAFETY: a COPY TO STDOUT is about to run, as the client's own statement.
pub unsafe fn hold_back() {
    // SAFETY: only this backend's main thread uses the variables, and the previous COPY has ended its hold.
    unsafe {
        OUTER.set(PqCommMethods);
        let holding = &raw mut HOLDING;
        PqCommMethods = (*holding).insert(CommMethods { put_message, ..*PqCommMethods });
    }
}

/// Whether the client has got nothing of the COPY.
pub fn is_all_held() -> bool {
    !OUTER.get().is_null()
}

/// Forgets the messages of a failed attempt. Those of the next one are held, too.
pub fn discard() {
    HELD.take();
}

unsafe extern "C-unwind" fn put_message(kind: c_char, body: *const c_char, length: usize) -> c_int {
    let has_room = || HELD.with_borrow(|held| held.bytes + length < MOST_BYTES);
    // SAFETY: a message with a length has a body, and the hold has recorded the outer functions.
    unsafe {
        let send = (*OUTER.get()).put_message;
        if matches!(kind, COPY_OUT_RESPONSE | COPY_DATA) && has_room() {
            let body = match length {
                0 => Vec::new(),
                _ => std::slice::from_raw_parts(body.cast::<u8>(), length).to_vec(),
            };
            HELD.with_borrow_mut(|held| {
                held.bytes += length;
                held.messages.push((kind, body));
            });
            return 0;
        }
        if kind != NOTICE_RESPONSE {
            PqCommMethods = OUTER.replace(null());
            // Sending raises no error, and its failure is noted in the connection's state.
            for (kind, body) in HELD.take().messages {
                send(kind, body.as_ptr().cast(), body.len());
            }
        }
        send(kind, body, length)
    }
}
