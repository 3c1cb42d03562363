//! Fencing: clients are refused while another server may have been promoted in this node's place.
//!
//! A client that names several hosts (`target_session_attrs=read-write`) tries the next one if its new session is
//! read-only. So a fenced server reports that at login, and reverts it for sessions that may stay.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{CStr, c_int};

use pg::{Report, session, transaction};
use pgrx::prelude::*;

use crate::node::serving::{is_fenced, wait_for_election, wait_for_return};
use crate::node::session_kind::is_node_session;

type LoginHook = Option<unsafe extern "C-unwind" fn(port: *mut pg_sys::Port, status: c_int)>;

unsafe extern "C" {
    /// PostgreSQL's hook, which is called when a client has logged in.
    static mut ClientAuthentication_hook: LoginHook;
}

/// The hook that was there before us.
static mut PREVIOUS: LoginHook = None;

thread_local! {
    /// Whether this session was reported as read-only at its login.
    static IS_REPORTED_READ_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// Installs the login hook.
pub fn watch_logins() {
    // SAFETY: hooks are set while the postmaster loads libraries.
    unsafe {
        PREVIOUS = ClientAuthentication_hook;
        ClientAuthentication_hook = Some(at_login);
    }
}

/// Reports a new session as read-only if this server is fenced. A frame without destructors.
unsafe extern "C-unwind" fn at_login(port: *mut pg_sys::Port, status: c_int) {
    // SAFETY: the arguments are PostgreSQL's own; the variable is this backend's, and is sent to
    // the client when the login is over.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(port, status);
        }
        if is_fenced() {
            IS_REPORTED_READ_ONLY.set(true);
            pg_sys::DefaultXactReadOnly = true;
        }
    }
}

/// Whether statements must go through [`refuse_clients`]. Raises no error.
pub fn is_watched() -> bool {
    is_fenced() || IS_REPORTED_READ_ONLY.get()
}

/// Refuses a client's statement while this server is fenced. Other nodes are served, because they decide the failover,
/// and so are superusers, who may want to investigate.
pub fn refuse_clients() -> Result<(), Report> {
    let is_client =
        session::backend_type() == pg_sys::BackendType::B_BACKEND && !session::is_superuser();
    // A transaction-wide snapshot would be older than the node's return.
    let takes_new_snapshot = transaction::isolation() < pg_sys::XACT_REPEATABLE_READ;
    if is_client && !is_node_session() {
        wait_for_election();
        if takes_new_snapshot {
            wait_for_return();
        }
    }
    if !is_client || is_node_session() || !is_fenced() {
        if IS_REPORTED_READ_ONLY.take() {
            take_back_read_only();
        }
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "this server does not serve clients: another one may have its node's place",
    )
    .hint("Connect to another node. If none serves, a majority may be lost; superusers can still query shardman.health()."))
}

/// Gives the session the default that its server, database, role and client have chosen. At the login only the
/// server's was known.
fn take_back_read_only() {
    // SAFETY: a boolean setting's reset value is a static string. This backend's first statement has not run yet.
    unsafe {
        let default = pg_sys::GetConfigOptionResetString(c"default_transaction_read_only".as_ptr());
        pg_sys::DefaultXactReadOnly = CStr::from_ptr(default) == c"on";
        pg_sys::XactReadOnly = pg_sys::DefaultXactReadOnly || pg_sys::RecoveryInProgress();
    }
}
