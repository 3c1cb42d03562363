//! Whether the client of this backend is a user or another node.

use std::cell::Cell;
use std::ffi::CStr;

use cluster::environment;
use pgrx::prelude::*;

use super::worker::fix_setting;
use crate::catalog::database;

/// The role that nodes log in with.
pub const NODE_ROLE: &CStr = c"shardman_node";

thread_local! {
    /// Found out once a backend: the authenticated user never changes.
    static IS_NODE_SESSION: Cell<Option<bool>> = const { Cell::new(None) };
    static IS_CALL_SESSION: Cell<bool> = const { Cell::new(false) };
}

/// Whether the client of this backend is another node. Must be called in a
/// transaction (the first time it looks up the role).
#[allow(unsafe_code)]
pub fn is_node_session() -> bool {
    if let Some(known) = IS_NODE_SESSION.get() {
        return known;
    }
    // SAFETY: a syscache lookup by a NUL-terminated name in a transaction, and two reads of backend variables.
    let known = unsafe {
        if pg_sys::MyBackendType != pg_sys::BackendType::B_BACKEND
            || !database::in_cluster_database()
        {
            false
        } else {
            let role = pg_sys::get_role_oid(NODE_ROLE.as_ptr(), true);
            role != pg_sys::InvalidOid && pg_sys::GetAuthenticatedUserId() == role
        }
    };
    IS_NODE_SESSION.set(Some(known));
    if known {
        keep_commands_uncounted();
        // The other node cannot send this setting: it may run a version that does not have it.
        if pg_sys::PG_VERSION_NUM / 10000 >= environment::TRANSACTION_TIMEOUT_SINCE {
            fix_setting(environment::TRANSACTION_TIMEOUT);
        }
    }
    known
}

/// What nodes say to each other around a user's statements, such as PREPARE TRANSACTION with a name of
/// its own, would push those out of `pg_stat_statements`.
#[allow(unsafe_code)]
fn keep_commands_uncounted() {
    let name = c"pg_stat_statements.track_utility".as_ptr();
    let (context, source) = (pg_sys::GucContext::PGC_SUSET, pg_sys::GucSource::PGC_S_OVERRIDE);
    // SAFETY: guarded calls with NUL-terminated strings; a setting that is not there is left alone.
    unsafe {
        if !pg_sys::GetConfigOption(name, true, false).is_null() {
            pg_sys::SetConfigOption(name, c"off".as_ptr(), context, source);
        }
    }
}

/// Whether it has been found out that the client is another node. Raises nothing.
pub fn is_known_node_session() -> bool {
    IS_NODE_SESSION.get() == Some(true)
}

/// Whether it has been found out that the client is no node. Raises nothing.
pub fn is_known_user_session() -> bool {
    IS_NODE_SESSION.get() == Some(false)
}

/// Turns this node session into one for delegated calls, for good. It counts as a user's session from now on, since it
/// coordinates its own transactions.
pub fn become_call_session() {
    IS_NODE_SESSION.set(Some(false));
    IS_CALL_SESSION.set(true);
}

/// Whether this session runs the calls that another node delegates. Raises nothing.
pub fn is_call_session() -> bool {
    IS_CALL_SESSION.get()
}
