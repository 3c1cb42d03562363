//! Transferring the leadership to another voter without an interruption.
//!
//! Voters refuse a candidate while they have heard a leader lately. That lease keeps a node that was cut off from
//! disturbing the others; Raft is right without it. So the leader asks its successor to stand, and the successor's
//! requests for votes say why they come early. The leader's side is ours: openraft's would keep a leader from appending
//! until the next election, even if the successor never stands.

use std::time::Duration;

use cluster::{NodeId, next_leader};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::rt::WatchReceiver;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Member;
use super::membership::matched;
use crate::error::RaftError;
use crate::local::Response;
use crate::network::{Ask, Lane, PeerError, Reply, ask};
use crate::type_config::{RaftMetrics, TypeConfig, node_id, raft_id, voting_leader};

/// How long a server that shuts down waits for its successor's election.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_millis(2500);

impl Member {
    /// See [`crate::Request::TransferLeadership`]. Runs on the leader, which continues leading if the successor is not
    /// elected.
    pub(super) async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> Result<Response, RaftError> {
        let own = self.identity.node_id;
        self.check_leading()?;
        if to == Some(own) {
            return Ok(Response::Leader(own));
        }
        if self.successor(to).is_err() {
            self.await_progress_of_voters().await?;
        }
        // Logging in takes longer than an election: that is done before anybody has to wait.
        self.ask_successor(self.successor(to)?, Ask::MeetVoters).await?;
        self.hand_over(to).await
    }

    /// Has another voter, `to` or any, stand for election, and returns the new leader.
    pub(super) async fn hand_over(&self, to: Option<NodeId>) -> Result<Response, RaftError> {
        // Neither voters nor entries change meanwhile. What waits here finds this node not leading, and goes to the
        // successor.
        let _one_at_a_time = self.membership.lock().await;
        let _alone = self.appending.write().await;
        self.check_leading()?;
        let successor = self.successor(to)?;
        self.caught_up(raft_id(successor)).await?;
        let term = self.metrics().current_term;
        self.ask_successor(successor, Ask::StandForElection { term }).await?;
        let is_over = |now: &RaftMetrics| now.current_term > term && voting_leader(now).is_some();
        let mut news = self.raft.metrics();
        let elected = news.wait_until(is_over).await.map(|now| voting_leader(&now));
        match elected.map_err(|_| self.stop_reason())? {
            Some(leader) => Ok(Response::Leader(node_id(leader))),
            None => Err(RaftError::NoLeader),
        }
    }

    /// Gives a leader that was just elected time to learn how much of the log the voters have.
    async fn await_progress_of_voters(&self) -> Result<(), RaftError> {
        let is_known = |now: &RaftMetrics| {
            !now.state.is_leader()
                || now.membership_config.voter_ids().all(|id| matched(now, id).is_some())
        };
        match timeout(self.timing.vote, self.raft.metrics().wait_until(is_known)).await {
            Ok(known) => known.map(drop).map_err(|_| self.stop_reason()),
            // A voter that stays silent is unfit, which the choice of the successor reports.
            Err(_) => Ok(()),
        }
    }

    /// Chooses the next leader: `to`, or any fit voter.
    fn successor(&self, to: Option<NodeId>) -> Result<NodeId, RaftError> {
        let mut members = self.log_members();
        members.retain(|member| to.is_none_or(|to| member.id == to));
        next_leader(&members, self.identity.node_id).ok_or(RaftError::Unfit { node: to })
    }

    async fn ask_successor(&self, successor: NodeId, body: Ask) -> Result<(), RaftError> {
        let members = self.members();
        let Some(node) = members.get_node(&raft_id(successor)) else {
            return Err(RaftError::Unfit { node: Some(successor) });
        };
        let (peer, limit) = ((successor, node.addr.as_str()), self.timing.call);
        match ask(&self.peers, &self.identity, peer, Lane::Raft, body, limit).await {
            Ok(Ok(Reply::Done)) => Ok(()),
            Ok(Ok(_)) => Err(RaftError::malformed("reply of another kind")),
            Ok(Err(refusal)) => Err(refusal),
            // The request may have arrived: the election will show.
            Err(PeerError::Broken(_) | PeerError::TimedOut) => Ok(()),
            Err(e @ (PeerError::Unreachable(_) | PeerError::Busy)) => {
                Err(RaftError::Unreachable { node: successor, reason: e.to_string() })
            }
        }
    }

    /// Leaves the log to another voter if this node leads and the others can continue without it; if nobody takes it in
    /// time they will notice by themselves.
    pub(super) async fn transfer_at_shutdown(&self) {
        let voters = self.members().voter_ids().count();
        if self.metrics().state.is_leader() && voters > 2 {
            timeout(SHUTDOWN_TRANSFER_TIMEOUT, self.transfer_leadership(None)).await.ok();
        }
    }

    /// Opens a connection to each voter that can be reached.
    pub(super) async fn meet_voters(&self) {
        let members = self.members();
        let mut met = JoinSet::new();
        for voter in members.voter_ids().filter(|id| *id != raft_id(self.identity.node_id)) {
            let Some(node) = members.get_node(&voter) else { continue };
            let (peers, identity) = (self.peers.clone(), self.identity.clone());
            let (id, connstr, limit) = (node_id(voter), node.addr.clone(), self.timing.call);
            met.spawn(async move {
                let peer = (id, connstr.as_str());
                ask(&peers, &identity, peer, Lane::Raft, Ask::Introduce, limit).await.is_ok()
            });
        }
        timeout(self.timing.call / 2, async { while met.join_next().await.is_some() {} })
            .await
            .ok();
    }

    /// Stands for election at the wish of the leader of `term`.
    pub(super) async fn stand_for_election(&self, term: u64) -> Result<(), RaftError> {
        let (own, leader) = (self.identity.node_id, self.metrics().vote);
        let unfit = RaftError::Unfit { node: Some(own) };
        if leader.leader_id.term != term {
            return Err(unfit);
        }
        self.postpone_election();
        let request = TransferLeaderRequest::new(leader, raft_id(own), None);
        let stood = self.raft.handle_transfer_leader(request).await.map_err(RaftError::stopped)?;
        stood.map_err(|_| unfit)
    }

    /// Answers a successor's request for this node's vote.
    pub(super) async fn vote_for_successor(
        &self,
        mut rpc: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError> {
        // Release 0.2.0 does not name the leader that has chosen it.
        rpc.leadership_transfer_from.get_or_insert(self.metrics().vote);
        self.raft.vote(rpc).await.map_err(RaftError::stopped)
    }
}
