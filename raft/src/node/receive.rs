//! Frames from peers.

use std::sync::Arc;
use std::time::Duration;

use cluster::NodeId;
use cluster::txn::Incarnation;
use openraft::raft::{AppendError, VoteResponse};
use tokio::time::Instant;

use super::Member;
use super::introduction::{address_of, incarnation_at};
use crate::error::RaftError;
use crate::event::Announcer;
use crate::local::{Request, Response};
use crate::network::{Acquaintance, Appended, Ask, Reply, SnapshotBody};
use crate::type_config::{Snapshot, TypeConfig, log_index, raft_id};

impl Member {
    /// Serves a frame; whatever is wrong with it is in the reply, and in the
    /// server's log.
    pub(super) async fn receive(self: &Arc<Self>, frame: &[u8], announcer: &Announcer) -> Reply {
        let metadata = self.applied.borrow().metadata.clone();
        let admitted = self.gatekeeper.admit(frame, &self.identity, &metadata);
        if let Ok((from, ask)) = &admitted {
            self.record_call(*from, ask);
        }
        match admitted {
            Ok((from, Ask::Introduce)) => Reply::Introduced(self.acquaintance(from).await),
            Ok((_, Ask::WhoIsThere)) => Reply::Incarnation(self.server.incarnation),
            Ok((_, Ask::TakeBack(claim))) => {
                let deadline = Instant::now() + self.timing.proposal;
                let taken = self.through_leader(Request::TakeBack(claim), deadline).await;
                Reply::Forward(vec![taken])
            }
            Ok((_, Ask::SendLog(claim))) => {
                let deadline = Instant::now() + self.timing.membership;
                let sent = self.through_leader(Request::SendLog(claim), deadline).await;
                Reply::Forward(vec![sent])
            }
            Ok((from, ask)) => {
                self.peers.heard(from);
                self.serve(ask).await.unwrap_or_else(Reply::Refused)
            }
            Err(e) => {
                announcer.log_refusal(format!("refused a message of another node: {e}"));
                Reply::Refused(e)
            }
        }
    }

    /// What this node knows of another.
    async fn acquaintance(&self, node: NodeId) -> Acquaintance {
        let at_address = self.who_is_at(node).await;
        let metrics = self.metrics();
        let progress = metrics.replication.as_ref().and_then(|all| all.get(&raft_id(node)));
        Acquaintance {
            incarnation: self.applied.borrow().metadata.incarnation_of(node),
            matched: progress.copied().flatten().map(|at| log_index(Some(at))),
            term: metrics.current_term,
            membership: (*metrics.membership_config).clone(),
            at_address,
            has_looked: true,
        }
    }

    async fn who_is_at(&self, node: NodeId) -> Option<Incarnation> {
        let address = address_of(self.metrics().membership_config.membership(), node)?;
        incarnation_at(&self.peers, &self.identity, (node, &address)).await
    }

    async fn serve(self: &Arc<Self>, ask: Ask) -> Result<Reply, RaftError> {
        self.check_running()?;
        match ask {
            Ask::Append(rpc) => {
                let appended =
                    match self.raft.append_entries(rpc).await.map_err(RaftError::stopped)? {
                        Ok(_) => Appended::Success,
                        Err(AppendError::Conflict { .. }) => Appended::Conflict,
                        Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
                    };
                if !matches!(appended, Appended::HigherVote(_)) {
                    self.postpone_election();
                }
                Ok(Reply::Append(appended))
            }
            Ask::PreVote { last } => Ok(Reply::PreVote { is_granted: self.grants_pre_vote(last) }),
            Ask::Vote(rpc) => {
                Ok(self.answer_vote(self.raft.vote(rpc).await.map_err(RaftError::stopped)?))
            }
            Ask::VoteForSuccessor(rpc) => Ok(self.answer_vote(self.vote_for_successor(rpc).await?)),
            Ask::MeetVoters => {
                self.meet_voters().await;
                Ok(Reply::Done)
            }
            Ask::StandForElection { term } => {
                self.stand_for_election(term).await?;
                Ok(Reply::Done)
            }
            Ask::Snapshot(body) => {
                let SnapshotBody { vote, meta, decided } = *body;
                let bytes = serde_json::to_vec(&decided).map_err(RaftError::malformed)?;
                let snapshot = Snapshot { meta, snapshot: bytes };
                let response = self.raft.install_full_snapshot(vote, snapshot).await;
                let response = response.map_err(RaftError::stopped)?;
                if response.vote == vote {
                    self.postpone_election();
                }
                Ok(Reply::Snapshot(response))
            }
            // A node that leads no more does not pass them on: the asking node
            // finds the new leader itself.
            Ask::Forward { requests, timeout_ms } => {
                let limit = Duration::from_millis(timeout_ms);
                Ok(Reply::Forward(self.lead_all(requests, limit).await))
            }
            Ask::Introduce | Ask::WhoIsThere | Ask::TakeBack(_) | Ask::SendLog(_) => {
                Err(RaftError::malformed("an introduction is no question for Raft"))
            }
        }
    }

    fn answer_vote(&self, response: VoteResponse<TypeConfig>) -> Reply {
        if response.vote_granted {
            self.postpone_election();
        }
        Reply::Vote(response)
    }

    /// Serves forwarded requests concurrently, and answers in their order.
    async fn lead_all(
        self: &Arc<Self>,
        requests: Vec<Request>,
        limit: Duration,
    ) -> Vec<Result<Response, RaftError>> {
        let begun = requests.into_iter().map(|request| {
            let deadline = Instant::now() + limit.min(self.timeout_of(&request));
            let member = self.clone();
            tokio::spawn(async move { member.lead(request, deadline).await })
        });
        let mut answers = Vec::new();
        for served in begun.collect::<Vec<_>>() {
            answers.push(served.await.unwrap_or_else(|e| Err(RaftError::stopped(e))));
        }
        answers
    }

    fn timeout_of(&self, request: &Request) -> Duration {
        match request {
            request if request.changes_membership() => self.timing.membership,
            _ => self.timing.proposal,
        }
    }
}
