//! Nodes that a client's schema change cannot reach, and that may be serving clients of their own.

use std::time::Instant;

use cluster::metadata::NodeState;
use cluster::{LogIndex, NodeId};
use pg::Report;
use pgrx::prelude::*;

use crate::node::log_client::ask_log;
use crate::settings;
use crate::timeouts::{LEADER_ELECTION_ALLOWANCE, UNREACHABLE_NODE_RETRY_INTERVAL};

/// Waits until none of the `missing` nodes would go on with the old schema; the wait has a timeout and can be canceled.
/// A node that is marked down has no lease. One that is reachable again learns of the change from the log, and stops
/// serving until it has applied it.
pub fn wait_until_down_or_back(missing: &[NodeId]) -> Result<(), Report> {
    let timeout = settings::node_timeout();
    if missing.is_empty() || timeout.is_zero() {
        return Ok(());
    }
    let deadline = Instant::now() + timeout + LEADER_ELECTION_ALLOWANCE;
    let (mut seen, mut nodes) = (LogIndex(0), missing.to_vec());
    loop {
        let (index, metadata) = ask_log(seen, UNREACHABLE_NODE_RETRY_INTERVAL)?;
        seen = index;
        nodes.retain(|node| metadata.node(*node).is_some_and(|it| it.state == NodeState::Active));
        let Some(node) = nodes.first() else { return Ok(()) };
        if Instant::now() > deadline {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "cannot change the schema while node {node} is active and cannot be reached"
                ),
            )
            .detail("That node could go on serving clients with the old schema.")
            .hint("Check its address in shardman.nodes, and that it has free connections."));
        }
        nodes = fdw::session::unreachable(&nodes)?;
        if nodes.is_empty() {
            return Ok(());
        }
    }
}
