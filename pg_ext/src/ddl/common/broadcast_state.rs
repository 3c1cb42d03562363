//! Whether this backend is running its part of a broadcast.

use std::cell::Cell;

use pg::Report;
use pgrx::prelude::*;

use crate::node::session_kind::is_node_session;

thread_local! {
    static IS_BROADCASTING: Cell<bool> = const { Cell::new(false) };
    /// The running broadcast leaves out some node.
    static IS_PARTIAL: Cell<bool> = const { Cell::new(false) };
}

/// While alive, this node runs its part of a broadcast: DDL in it is not propagated, since every node runs the same.
pub struct Broadcasting(());

impl Broadcasting {
    /// Begins this node's part of another node's broadcast.
    pub fn received(is_partial: bool) -> Self {
        IS_BROADCASTING.set(true);
        IS_PARTIAL.set(is_partial);
        Broadcasting(())
    }

    /// Records that the broadcast leaves out some node.
    pub fn partial(self) -> Self {
        IS_PARTIAL.set(true);
        self
    }

    /// Begins a client's broadcast. Broadcasts do not nest.
    pub fn begin() -> Result<Self, Report> {
        if is_node_session() || IS_BROADCASTING.replace(true) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "Command execution must be initiated by coordinator",
            )
            .detail("The statement is itself part of a broadcast."));
        }
        Ok(Broadcasting(()))
    }
}

impl Drop for Broadcasting {
    fn drop(&mut self) {
        IS_BROADCASTING.set(false);
        IS_PARTIAL.set(false);
    }
}

/// Whether this node runs its part of a broadcast.
pub fn is_broadcasting() -> bool {
    IS_BROADCASTING.get()
}

/// Whether this node runs its part of a broadcast that leaves out no node.
pub fn is_broadcast_to_all() -> bool {
    is_broadcasting() && !IS_PARTIAL.get()
}
