//! Waiting until this node's catalogues show what the log has decided.

use std::time::Instant;

use cluster::NodeId;
use pg::wait::WaitEvent;
use pg::{Report, syscache, wait};
use pgrx::prelude::*;

use crate::catalog::{forget_registry, registry};
use crate::timeouts::{CATALOG_APPLY_TIMEOUT, CATALOG_POLL_INTERVAL};

/// Waits until `shardman.node` of this server has the node.
pub fn wait_until_listed(node: NodeId) -> Result<(), Report> {
    wait_for_catalogs(|| Ok(registry()?.member(node).is_some()), "the new member to appear")
}

/// Waits until `shardman.node` of this server has the node as active.
pub fn wait_until_active(node: NodeId) -> Result<(), Report> {
    wait_for_catalogs(
        || Ok(registry()?.member(node).is_some_and(|member| member.is_active)),
        "the new member to become active",
    )
}

/// Polls `condition` with a fresh snapshot until it holds. The wait has a timeout and can be canceled.
#[allow(unsafe_code)]
pub fn wait_for_catalogs(
    mut condition: impl FnMut() -> Result<bool, Report>,
    what: &str,
) -> Result<(), Report> {
    let deadline = Instant::now() + CATALOG_APPLY_TIMEOUT;
    loop {
        syscache::accept_invalidations();
        forget_registry();
        if condition()? {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
                format!("timed out while waiting for {what}"),
            )
            .hint("Look at shardman.raft_status on every node and at the server logs."));
        }
        // Nobody should have to wait for a snapshot that served only for polling.
        // SAFETY: PostgreSQL takes a new catalogue snapshot when it needs one.
        unsafe { pg_sys::InvalidateCatalogSnapshot() };
        wait::pause(WaitEvent::CatalogUpdate, CATALOG_POLL_INTERVAL);
    }
}
