//! A server with a copy of a node's data directory replaces the node: a standby that was promoted, or what was restored
//! from a backup.
//!
//! A data directory is two things. Its log is that of a member that may have voted and acknowledged more since: the
//! copy forgets it whole, and begins as one that learns. Its rows are as good as its WAL, and
//! [`cluster::restored_server`] says whether that is all of it. So the copy asks for the place again and again, and
//! gets it when it lacks nothing or an operator has accepted it. Then the node leaves the log's membership, the copy
//! empties its store, and the leader takes it in as a new member under the old id.

use std::sync::Arc;
use std::time::Duration;

use cluster::NodeId;
use cluster::metadata::{MetadataCommand, NodeRecord, NodeState, Outcome, Refusal};
use cluster::restored_server::Claim;

use super::introduction::{Newcomer, incarnation_at};
use super::member::Member;
use crate::error::RaftError;
use crate::local::Response;
use crate::network::{Ask, Lane, Reply, ask};

/// The pause between two rounds of questions.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Newcomer {
    /// Asks to replace the node until that is granted. `on_refusal` gets the reason for a refusal, if known, and
    /// returns whether to continue.
    pub(super) async fn be_taken_back(
        &self,
        on_refusal: impl Fn(Option<RaftError>) -> bool,
    ) -> bool {
        while on_refusal(None) {
            for answer in self.ask_for_place().await {
                let reason = match answer {
                    Ok(_) => return true,
                    Err(reason) if is_reason(&reason) => reason,
                    Err(_) => continue,
                };
                on_refusal(Some(reason));
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        false
    }

    /// Asks once to replace the node. The error is the first reason given, or `Abandoned` if there is none.
    pub(super) async fn ask_once(&self) -> Result<(), RaftError> {
        let answers = self.ask_for_place().await;
        if answers.iter().any(Result::is_ok) {
            return Ok(());
        }
        let reason = answers.into_iter().filter_map(Result::err).find(is_reason);
        Err(reason.unwrap_or(RaftError::Abandoned { node: self.claim.node }))
    }

    /// One answer is enough: each member asks the leader.
    async fn ask_for_place(&self) -> Vec<Result<Response, RaftError>> {
        let mut answers = Vec::new();
        for (node, connstr) in &self.others {
            let peer = (*node, connstr.as_str());
            let body = Ask::TakeBack(self.claim.clone());
            let limit = self.timing.membership;
            let asked = ask(&self.peers, &self.identity, peer, Lane::Forward, body, limit).await;
            match asked {
                Ok(Ok(Reply::Forward(answer))) => answers.extend(answer),
                Ok(Err(reason @ RaftError::Removed { .. })) => answers.push(Err(reason)),
                _ => continue,
            }
            if matches!(answers.last(), Some(Ok(_) | Err(RaftError::Incomplete { .. }))) {
                break;
            }
        }
        answers
    }

    /// Has the leader send the log to `member`, which has none.
    pub(super) async fn receive_log(self: Arc<Self>, member: Arc<Member>) {
        while !member.is_initialized() && member.check_running().is_ok() {
            for (node, connstr) in &self.others {
                let (body, limit) = (Ask::SendLog(self.claim.clone()), self.timing.membership);
                let peer = (*node, connstr.as_str());
                // Whatever the answers: the log is there, or it is asked for again.
                ask(&self.peers, &self.identity, peer, Lane::Forward, body, limit).await.ok();
                if member.is_initialized() {
                    return;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Whether the error says why a copy does not get the place. Otherwise there is no leader yet, or the node has not been
/// silent for long enough.
fn is_reason(error: &RaftError) -> bool {
    matches!(
        error,
        RaftError::Incomplete { .. }
            | RaftError::Copy { .. }
            | RaftError::Elsewhere { .. }
            | RaftError::Removed { .. }
    )
}

impl Member {
    /// See [`crate::Request::TakeBack`].
    pub(super) async fn take_back(&self, claim: Claim) -> Result<Response, RaftError> {
        let node = claim.node;
        let record = self.record_of(node)?;
        let address = record.connstr.clone();
        match incarnation_at(&self.peers, &self.identity, (node, &address)).await {
            Some(incarnation) if incarnation == claim.incarnation => {}
            Some(_) => return Err(RaftError::Copy { node, address }),
            None => return Err(RaftError::Elsewhere { node, address }),
        }
        // The server that had the place may still run, cut off, until its lease is over. If
        // nodes are never marked down there is no lease.
        let metadata = self.applied.borrow().metadata.clone();
        let may_serve = record.state == NodeState::Active && !metadata.has_stopped(node);
        let is_marked_down = !self.server.limits.leases().node_timeout.is_zero();
        if may_serve && is_marked_down && metadata.lacks(&claim).is_none() {
            return Err(RaftError::Unrecognised { node });
        }
        self.decide(MetadataCommand::TakeBack(claim)).await?;
        self.remove_member(node).await
    }

    /// See [`crate::Request::SendLog`].
    pub(super) async fn send_log(&self, claim: &Claim) -> Result<Response, RaftError> {
        let node = claim.node;
        if self.applied.borrow().metadata.incarnation_of(node) != Some(claim.incarnation) {
            return Err(RaftError::Unrecognised { node });
        }
        self.add_member(self.record_of(node)?).await
    }

    /// See [`crate::Request::AcceptCopy`].
    pub(super) async fn accept_copy(&self, node: NodeId) -> Result<Response, RaftError> {
        let address = self.record_of(node)?.connstr;
        let Some(incarnation) = incarnation_at(&self.peers, &self.identity, (node, &address)).await
        else {
            return Err(RaftError::Elsewhere { node, address });
        };
        self.decide(MetadataCommand::AcceptCopy { node, incarnation }).await
    }

    fn record_of(&self, node: NodeId) -> Result<NodeRecord, RaftError> {
        let metadata = self.applied.borrow().metadata.clone();
        metadata.node(node).cloned().ok_or(RaftError::Removed { node })
    }

    async fn decide(&self, command: MetadataCommand) -> Result<Response, RaftError> {
        match self.append(command).await? {
            Response::Proposed { outcome: Outcome::Applied, .. } => Ok(Response::Done),
            Response::Proposed {
                outcome: Outcome::Refused(Refusal::Incomplete { id, lack }),
                ..
            } => Err(RaftError::Incomplete { node: id, lack }),
            Response::Proposed {
                outcome: Outcome::Refused(Refusal::EarlierIncarnation { id }),
                ..
            } => Err(RaftError::EarlierIncarnation { node: id }),
            other => Err(RaftError::malformed(format!("{other:?}"))),
        }
    }
}
