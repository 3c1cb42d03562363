//! The start time of the client's transaction, which the coordinator forwards so that `now()` is the same on all nodes.

use std::ffi::CStr;

use fdw::session;
use pg::session::has_assertions;
use pg::transaction::statement_start;
use pgrx::prelude::*;

use crate::node::session_kind::is_known_node_session;

/// Whether the name of the running portal carries the start time of the client's transaction. Raises nothing.
#[inline]
pub fn has_forwarded_start() -> bool {
    is_known_node_session() && forwarded_start().is_some()
}

/// Makes the forwarded start time that of the current transaction.
pub fn use_forwarded_start() {
    if let Some(began) = forwarded_start() {
        pin(began, statement_start());
    }
}

/// `now()` and `statement_timestamp()` are this until the transaction ends, so that defaults that
/// are evaluated here are those of the node that took the statement.
pub fn pin_both(now: i64) {
    pin(now, now);
}

#[allow(unsafe_code)]
fn pin(transaction: i64, statement: i64) {
    // A server built with assertions takes it from parallel workers only.
    if !has_assertions() {
        // SAFETY: sets two variables of the backend, which the next transaction sets again.
        unsafe { pg_sys::SetParallelStartTimestamps(transaction, statement) };
    }
}

#[allow(unsafe_code)]
fn forwarded_start() -> Option<i64> {
    // SAFETY: null or the running portal, whose name is a C string.
    let name = unsafe { CStr::from_ptr(pg_sys::ActivePortal.as_ref()?.name) };
    let began = name.to_bytes().strip_prefix(session::BEGAN.as_bytes())?;
    std::str::from_utf8(began).ok()?.parse().ok()
}
