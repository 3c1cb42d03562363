//! Ends the sessions of a node that is down, if they hold locks that others wait for.
//!
//! A frozen server's machine goes on acknowledging packets, so its connections never break by
//! themselves. To the node it is as if they had: what was prepared stays, and the rest is rolled back.

use pg::clock;
use std::collections::HashMap;

use cluster::NodeId;
use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::node::backend_slot::served_node;
use crate::node::outages;

/// The keeper's memory of when it learnt of each outage that goes on, by node and number.
#[derive(Default)]
pub struct Abandoned {
    since: HashMap<(NodeId, u32), i64>,
}

impl Abandoned {
    /// Takes one look. Call it outside a transaction.
    #[allow(unsafe_code)]
    pub fn look(&mut self) -> Result<(), Report> {
        let now = clock::timestamp();
        let since = |outage| (outage, self.since.get(&outage).copied().unwrap_or(now));
        self.since = outages::going_on().map(since).collect();
        self.since.iter().try_for_each(|((node, _), since)| in_transaction(|| end(*node, *since)))
    }
}

/// A node that catches up is down, too, and takes locks for that. So sessions that have had a request
/// during the outage are left alone.
fn end(node: NodeId, since: i64) -> Result<(), Report> {
    let silent = queries::look_up::<Vec<i32>>(
        "SELECT ARRAY(
             SELECT pid FROM pg_catalog.pg_stat_activity
             WHERE wait_event_type OPERATOR(pg_catalog.=) 'Client'
               AND query_start OPERATOR(pg_catalog.<) (pg_catalog.timestamptz '2000-01-01 00:00+00'
                       OPERATOR(pg_catalog.+) pg_catalog.make_interval(secs => $1))
               AND pid OPERATOR(pg_catalog.=) ANY (
                       SELECT pg_catalog.unnest(pg_catalog.pg_blocking_pids(w.pid)) FROM pg_catalog.pg_stat_activity AS w
                       WHERE w.wait_event_type OPERATOR(pg_catalog.=) 'Lock'))",
        &[(since as f64 / 1e6).into()],
    )?;
    for pid in silent.into_iter().flatten().filter(|pid| served_node(*pid) == Some(node)) {
        log!(
            "shardman: terminating process {pid}, which holds a lock for node {node} that is down"
        );
        queries::write("SELECT pg_catalog.pg_terminate_backend($1)", &[pid.into()])?;
    }
    Ok(())
}
