//! Nodes that a client's schema change cannot reach, and that may be serving clients of their own.

use std::time::{Duration, Instant};

use cluster::metadata::NodeState;
use cluster::{LogIndex, NodeId};
use pg::Report;
use pgrx::prelude::*;

use crate::node::log_client::ask_log;
use crate::settings;

/// Added to `shardman.node_timeout`, which a new leader counts from its election.
const ELECTION: Duration = Duration::from_secs(10);
/// Between two attempts to connect, at most.
const RETRY: Duration = Duration::from_secs(1);

/// Waits, bounded and answering to cancel, until none of these nodes would go on with the old schema. One that is marked
/// down has no lease. One that can be reached again hears of the change from the log, and stops serving until it has applied it.
pub fn wait_until_down_or_back(missing: &[NodeId]) -> Result<(), Report> {
    let timeout = settings::node_timeout();
    if missing.is_empty() || timeout.is_zero() {
        return Ok(());
    }
    let deadline = Instant::now() + timeout + ELECTION;
    let (mut seen, mut nodes) = (LogIndex(0), missing.to_vec());
    loop {
        let (index, metadata) = ask_log(seen, RETRY)?;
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
