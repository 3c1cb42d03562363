//! The node's side of `shardmanctl gateway`, which gives each transaction of a client to any session on any node.
//!
//! A gateway parses no SQL, so its sessions report what it has to know (`cluster::gateway`): `routes` where a statement's
//! key is, `state` what a transaction has left in the session, and `checks` what must not be spread over the nodes.
//! This file has the calls of the hooks.
#![allow(unsafe_code)]

mod checks;
mod routes;
mod state;

use pg::{Error, Report};
use pgrx::prelude::*;

pub use checks::check_relations;
pub use routes::{report_key, report_keyless};

use crate::catalog::database;
use crate::catalog::own_work::is_own_work;
use crate::rpc::first_node::{self, is_gateway_session};

/// Whether `source` is the text that a gateway has sent, and not that of a function. Raises nothing.
pub fn is_sent_by_gateway(source: *const std::ffi::c_char) -> bool {
    // SAFETY: reads a variable of the backend.
    is_gateway_session() && !source.is_null() && source == unsafe { pg_sys::debug_query_string }
}

/// Looks at a statement of a gateway.
///
/// # Safety
/// `query` has just been analysed.
pub unsafe fn after_analysis(query: *mut pg_sys::Query) -> Result<(), Error> {
    // SAFETY: `query` is valid, and the client's own statement is analysed before a COPY can begin.
    unsafe {
        pg::ready::before_ready(end_transaction);
        if pg_sys::IsTransactionState() && database::in_cluster_database() {
            checks::check_types(query)?;
            routes::report_call(query)?;
        }
    }
    Ok(())
}

/// Looks at a utility statement that is about to run in a gateway's session.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn before_utility(
    statement: *mut pg_sys::Node,
    is_top_level: bool,
) -> Result<(), Report> {
    if !is_own_work() {
        // SAFETY: `statement` is valid.
        unsafe {
            checks::check_utility(statement)?;
            state::note_utility(statement, is_top_level);
        }
    }
    Ok(())
}

/// Looks at a function that is about to be called in a gateway's session.
pub fn before_function(function: pg_sys::Oid) -> Result<(), Report> {
    // SAFETY: if this call is the first, it is for a FunctionCall message, since a COPY would have been analysed.
    unsafe { pg::ready::before_ready(end_transaction) };
    if !is_own_work() {
        checks::check_function(function)?;
        state::note_function(function);
    }
    Ok(())
}

/// The gateway may give the session to another client after this.
fn end_transaction() {
    first_node::forget_transaction();
    state::report();
}
