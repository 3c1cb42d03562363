//! Asking all nodes for their lock waits.

use cluster::NodeId;
use cluster::deadlock::{Deadlock, NodeReport};
use pg::Report;

use super::victim;
use crate::rpc::observers::{Answers, Observers};
use crate::rpc::query::RemoteQuery;
use crate::timeouts::STATUS_QUERY_TIMEOUT;

/// The query for a node's locks.
const LOCKS: &str = "SELECT shardman.local_locks()::pg_catalog.text";

/// The lock waits of all nodes.
#[derive(Default)]
pub struct Round {
    /// The report of each node that answered, including this one.
    pub reports: Vec<NodeReport>,
    /// A message for each node that did not answer.
    pub errors: Vec<String>,
}

impl Observers {
    /// All nodes' lock waits. Must run in a transaction with a snapshot, a new
    /// one for each round.
    pub fn collect_waits(&mut self) -> Result<Round, Report> {
        let Answers { answers, errors } = self.ask(LOCKS, STATUS_QUERY_TIMEOUT)?;
        let reports = answers.into_iter().map(|(_, report)| report).collect();
        Ok(Round { reports, errors })
    }

    /// Ends the wait of a deadlock's victim, on whatever node it is. False if
    /// that wait is over or being ended.
    pub fn end(&mut self, deadlock: &Deadlock, me: NodeId) -> Result<bool, Report> {
        let (node, pid, since) = deadlock.wait_to_end();
        let detail = deadlock.detail();
        if node == me {
            return Ok(victim::end_wait(pid, since, &detail));
        }
        let reply =
            self.ask_connected(node, &RemoteQuery::call("end_wait", &[&pid, &since, &detail]))?;
        reply.map_or(Ok(false), |reply| reply.one())
    }
}
