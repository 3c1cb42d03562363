//! Routing a request to the leader, and reporting when its outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use cluster::NodeId;
use cluster::metadata::LogVersion;
use openraft::rt::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use super::Member;
use super::forwarding::Forwarding;
use crate::error::RaftError;
use crate::local::{Request, Response};
use crate::type_config::{node_id, voting_leader};

/// The pause between two attempts, unless something changes sooner.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// How an attempt ended that brought no response.
pub(super) enum Attempt {
    /// Nothing was appended; another attempt may succeed.
    Again,
    Final(RaftError),
}

impl From<RaftError> for Attempt {
    /// The leader's answer.
    fn from(error: RaftError) -> Self {
        match error {
            RaftError::NotLeader => Attempt::Again,
            error => Attempt::Final(error),
        }
    }
}

impl Member {
    /// Serves `request` if this node leads, or has the leader serve it; waits
    /// until `deadline` for a leader.
    ///
    /// A proposal is repeated only while nothing can have been appended.
    pub(super) async fn through_leader(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, RaftError> {
        self.check_readable(request.since())?;
        let mut metrics = self.raft.metrics();
        loop {
            metrics.borrow_and_update();
            self.check_running()?;
            let attempt = match self.leader() {
                _ if request.reports_followers() && self.may_be_unreachable() => Attempt::Again,
                Some((node, _)) if node == self.identity.node_id => {
                    match self.lead(request.clone(), deadline).await {
                        Ok(response) => return Ok(response),
                        Err(e) => Attempt::from(e),
                    }
                }
                Some(leader) => {
                    let is_gone = self.is_gone(leader.0, &request);
                    match self
                        .queue_for(&request)
                        .forward(leader, &request, deadline, is_gone)
                        .await
                    {
                        Ok(response) => return Ok(response),
                        Err(attempt) => attempt,
                    }
                }
                None => Attempt::Again,
            };
            if let Attempt::Final(e) = attempt {
                return Err(e);
            }
            let again = deadline.min(Instant::now() + RETRY_AFTER);
            if again == deadline {
                return Err(RaftError::NoLeader);
            }
            // A change of the metrics may be the new leader; but they change
            // all the time, so a short pause comes in any case.
            tokio::time::sleep(RETRY_AFTER / 10).await;
            timeout_at(again, metrics.changed()).await.ok();
        }
    }

    /// Completes when the answer of `leader` to a request is not worth waiting for, since another node leads.
    async fn is_gone(&self, leader: NodeId, request: &Request) {
        self.is_replaced(leader).await;
        // A confirmation can be asked for again at no risk, and a lease has little time left.
        if matches!(request, Request::Confirm) {
            return;
        }
        // A leader that has handed over is still answering. One that was lost has been silent for this long already.
        let silence = self.peers.last_heard(leader).map(|heard| heard.elapsed());
        tokio::time::sleep(self.timing.election.saturating_sub(silence.unwrap_or_default())).await;
    }

    /// Completes when another node than `leader` is known to lead, or Raft has ended.
    async fn is_replaced(&self, leader: NodeId) {
        let mut metrics = self.raft.metrics();
        while voting_leader(&metrics.borrow_and_update()).is_none_or(|id| node_id(id) == leader) {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Refuses what a member could not read: it would have to stop there.
    pub(super) fn check_readable(&self, since: LogVersion) -> Result<(), RaftError> {
        let version = self.applied.borrow().metadata.version();
        if since > version { Err(RaftError::NotYet { since }) } else { Ok(()) }
    }

    fn queue_for(&self, request: &Request) -> &Arc<Forwarding> {
        match request {
            Request::Propose(_) => &self.proposals,
            _ => &self.questions,
        }
    }

    /// The leader as far as this node knows, and where it is reached.
    fn leader(&self) -> Option<(NodeId, String)> {
        if self.misses_leader() || self.is_unreached_learner() {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = voting_leader(&metrics)?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        Some((node_id(leader), node.addr.clone()))
    }
}

/// What to say when the leader got the request and its answer did not come.
pub(super) fn unanswered(request: &Request) -> RaftError {
    match request {
        Request::Propose(_) => RaftError::OutcomeUnknown,
        Request::AddMember { .. } | Request::SendLog(_) => RaftError::timeout("adding a member"),
        Request::RemoveMember { .. } | Request::TakeBack(_) => {
            RaftError::timeout("removing a member")
        }
        Request::TransferLeadership { .. } => {
            RaftError::timeout("transferring the leadership of the metadata log")
        }
        _ => RaftError::timeout("waiting for the leader"),
    }
}
