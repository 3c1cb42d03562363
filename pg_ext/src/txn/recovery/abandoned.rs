//! Ends the sessions of a node that is down, if they hold locks that others wait for, or advisory locks of the
//! cluster, for which others may only poll. Once another server has taken the node's place, all sessions of the former
//! one are ended.
//!
//! A frozen server's machine goes on acknowledging packets, so its connections never break by
//! themselves. To the node it is as if they had: what was prepared stays, and the rest is rolled back.

use std::collections::HashMap;

use cluster::NodeId;
use pg::transaction::in_transaction;
use pg::{Report, clock};
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::node::backend_slot::served_node;
use crate::node::outages;
use crate::txn::advisory;

/// What the supervisor remembers of outages.
#[derive(Default)]
pub struct Abandoned {
    /// When it learnt of each current outage, by node and number.
    since: HashMap<(NodeId, u32), i64>,
    /// For each node, the time before which all its sessions have been ended.
    ended_before: HashMap<NodeId, i64>,
}

impl Abandoned {
    /// Ends the blocking sessions of all nodes that are down, and all sessions of replaced servers. Must be called
    /// outside a transaction.
    pub fn end_sessions(&mut self) -> Result<(), Report> {
        for (node, marked_down) in outages::with_new_server() {
            if self.ended_before.get(&node) != Some(&marked_down) {
                in_transaction(|| end_sessions_before(node, marked_down))?;
                self.ended_before.insert(node, marked_down);
            }
        }
        let now = clock::timestamp();
        let since = |outage| (outage, self.since.get(&outage).copied().unwrap_or(now));
        self.since = outages::going_on().map(since).collect();
        self.since
            .iter()
            .try_for_each(|((node, _), since)| in_transaction(|| end_sessions_of(*node, *since)))
    }
}

/// A node that catches up is down, too, and takes locks for that. So sessions that have had a request
/// during the outage are left alone.
fn end_sessions_of(node: NodeId, since: i64) -> Result<(), Report> {
    let silent = queries::look_up_pinned::<Vec<i32>>(
        "SELECT ARRAY(
             SELECT pid FROM pg_stat_activity
             WHERE wait_event_type = 'Client'
               AND query_start < (timestamptz '2000-01-01 00:00+00'
                       + make_interval(secs => $1))
               AND pid = ANY (
                       SELECT unnest(pg_blocking_pids(w.pid)) FROM pg_stat_activity AS w
                       WHERE w.wait_event_type = 'Lock'
                       UNION ALL
                       SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = ANY ($2)))",
        &[(since as f64 / 1e6).into(), advisory::LOCK_CLASSES.map(i32::from).to_vec().into()],
    )?;
    terminate(silent, node, "holds a lock while the node is down")
}

/// The node may be active again long before another session meets the locks of its former server.
fn end_sessions_before(node: NodeId, time: i64) -> Result<(), Report> {
    let older = queries::look_up_pinned::<Vec<i32>>(
        "SELECT ARRAY(
             SELECT pid FROM pg_stat_activity
             WHERE backend_start < timestamptz '2000-01-01 00:00+00' + make_interval(secs => $1))",
        &[(time as f64 / 1e6).into()],
    )?;
    terminate(older, node, "was opened by the node's former server")
}

/// Terminates those of the processes that serve the node.
fn terminate(pids: Option<Vec<i32>>, node: NodeId, reason: &str) -> Result<(), Report> {
    for pid in pids.into_iter().flatten().filter(|pid| served_node(*pid) == Some(node)) {
        log!("shardman: terminating process {pid}, a session of node {node} that {reason}");
        queries::write_pinned("SELECT pg_terminate_backend($1)", &[pid.into()])?;
    }
    Ok(())
}
