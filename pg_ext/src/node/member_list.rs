//! Waiting until this node's catalogues show what the log has decided.

use cluster::NodeId;
use cluster::metadata::NodeState;
use pg::wait::{WaitEvent, wait_until};
use pg::{Report, syscache};
use pgrx::prelude::*;
use raft::Request;

use super::log_client;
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

/// Waits until `shardman.node` of this server lists no node as down that has returned. Such a node serves clients as
/// soon as its own log has the entry, so they can know of its return before this server does.
pub fn wait_for_returned_nodes() -> Result<(), Report> {
    let is_any_down = registry()?.members().iter().any(|member| member.is_down);
    // Without a majority, the catalogue is the best that is known.
    if !is_any_down || log_client::try_ask(&Request::Confirm)?.is_err() {
        return Ok(());
    }
    let is_current = || {
        let metadata = log_client::local_metadata()?;
        let is_active = |id| metadata.node(id).is_some_and(|node| node.state == NodeState::Active);
        Ok(!registry()?.members().iter().any(|member| member.is_down && is_active(member.id)))
    };
    wait_for_catalogs(is_current, "a node that has returned to be listed as active")
}

/// Polls `condition` with a fresh snapshot until it holds. The wait has a timeout and can be canceled.
pub fn wait_for_catalogs(
    mut condition: impl FnMut() -> Result<bool, Report>,
    what: &str,
) -> Result<(), Report> {
    let holds = || {
        syscache::accept_invalidations();
        forget_registry();
        // No other session should have to wait for a snapshot that served only for polling.
        condition().inspect(|_| syscache::invalidate_catalog_snapshot())
    };
    if wait_until(WaitEvent::CatalogUpdate, CATALOG_APPLY_TIMEOUT, CATALOG_POLL_INTERVAL, holds)? {
        return Ok(());
    }
    let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
    Err(Report::new(code, format!("timed out while waiting for {what}"))
        .hint("Look at shardman.raft_status on every node and at the server logs."))
}
