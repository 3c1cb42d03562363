//! Who is in the log's membership, and who of them votes. All of this runs on
//! the leader and may be repeated after any failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::metadata::{NodeRecord, NodeState};
use cluster::{FEW_VOTERS, LogMember, NodeId, VoterChange, next_voter_change};
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as OpenraftError};
use openraft::rt::WatchReceiver;
use openraft::{BasicNode, ChangeMembers};

use super::Member;
use crate::error::RaftError;
use crate::local::Response;
use crate::type_config::{Membership, RaftMetrics, RaftNodeId, node_id, raft_id};

/// Entries that a member may lack and still be made a voter, or the leader.
const CAUGHT_UP_WITHIN: u64 = 16;
/// The pause after another change was found under way.
const CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Member {
    /// See [`crate::Request::AddMember`].
    pub(super) async fn add_member(&self, node: NodeRecord) -> Result<Response, RaftError> {
        let id = raft_id(node.id);
        {
            let _one_at_a_time = self.membership.lock().await;
            self.settle().await?;
            if self.members().get_node(&id).is_none() {
                let nodes = [(id, BasicNode::new(node.connstr))].into();
                self.change(ChangeMembers::AddNodes(nodes), true).await?;
            }
        }
        // Other changes go on meanwhile: a server that crashes now has to be removed before it can join again.
        self.caught_up(id).await?;
        let _one_at_a_time = self.membership.lock().await;
        self.settle().await?;
        if self.members().get_node(&id).is_none() {
            return Err(RaftError::Removed { node: node.id });
        }
        let voters: BTreeSet<_> = self.members().voter_ids().collect();
        if voters.len() < FEW_VOTERS && !voters.contains(&id) {
            self.change(ChangeMembers::AddVoterIds([id].into()), true).await?;
        }
        self.improve_voters(None).await?;
        Ok(Response::Done)
    }

    /// See [`crate::Request::RemoveMember`].
    pub(super) async fn remove_member(&self, node: NodeId) -> Result<Response, RaftError> {
        let _one_at_a_time = self.membership.lock().await;
        self.settle().await?;
        let id = raft_id(node);
        if self.members().voter_ids().eq([id]) {
            // Somebody has to vote.
            self.improve_voters(Some(node)).await?;
        }
        let members = self.members();
        let mut voters: BTreeSet<_> = members.voter_ids().collect();
        if voters.remove(&id) {
            if voters.is_empty() {
                return Err(RaftError::LastVoter { node });
            }
            // Not retained: the voter that leaves is not even a learner then.
            self.change(ChangeMembers::ReplaceAllVoters(voters), false).await?;
        } else if members.get_node(&id).is_some() {
            self.change(ChangeMembers::RemoveNodes([id].into()), true).await?;
        }
        if self.check_leading().is_ok() {
            self.improve_voters(Some(node)).await?;
        }
        Ok(Response::Done)
    }

    /// Updates the addresses in Raft's membership from the metadata.
    pub(super) async fn reconcile_addresses(&self) {
        let metadata = self.applied.borrow().metadata.clone();
        let members = self.members();
        let moved = members.nodes().filter_map(|(id, node)| {
            let record = metadata.node(node_id(*id))?;
            (record.connstr != node.addr).then(|| (*id, BasicNode::new(record.connstr.clone())))
        });
        let moved: BTreeMap<_, _> = moved.collect();
        if moved.is_empty() {
            return;
        }
        // If another membership change is running, the next check tries again.
        let Ok(_one_at_a_time) = self.membership.try_lock() else { return };
        if self.settle().await.is_ok() {
            // The addresses of one member are those of one server, whichever node knows them:
            // it is asked for its id.
            self.change(ChangeMembers::SetNodes(moved), true).await.ok();
        }
    }

    /// Changes the voters after members have come, gone, caught up or changed their zones.
    pub(super) async fn reconcile_voters(&self) {
        // An earlier leader may have left a change half-way: both groups vote then.
        let is_settled = self.members().get_joint_config().len() <= 1;
        if is_settled && self.next_voter_change(None).is_none() {
            return;
        }
        // A change of the membership that is in progress takes care of this.
        let Ok(_one_at_a_time) = self.membership.try_lock() else { return };
        // A change that fails is tried again with the next check.
        if self.settle().await.is_ok() {
            self.improve_voters(None).await.ok();
        }
    }

    /// Changes one voter after the other, as [`next_voter_change`] says. A member that is `leaving` gets no vote.
    async fn improve_voters(&self, leaving: Option<NodeId>) -> Result<(), RaftError> {
        loop {
            match self.next_voter_change(leaving) {
                None => return Ok(()),
                Some(VoterChange::Promote(learner)) => {
                    let learner = [raft_id(learner)].into();
                    self.change(ChangeMembers::AddVoterIds(learner), true).await?;
                }
                Some(VoterChange::Dismiss(voter)) => {
                    let mut voters: BTreeSet<_> = self.members().voter_ids().collect();
                    voters.remove(&raft_id(voter));
                    // Retained: it learns from now on.
                    self.change(ChangeMembers::ReplaceAllVoters(voters), true).await?;
                }
            }
        }
    }

    fn next_voter_change(&self, leaving: Option<NodeId>) -> Option<VoterChange> {
        let mut members = self.log_members();
        members.retain(|member| member.votes || Some(member.id) != leaving);
        let metadata = self.applied.borrow().metadata.clone();
        next_voter_change(&members, self.identity.node_id, metadata.zones(), metadata.version())
    }

    /// Finishes a change of voters that an earlier leader left half-way.
    async fn settle(&self) -> Result<(), RaftError> {
        self.check_leading()?;
        let members = self.members();
        match members.get_joint_config().as_slice() {
            [_, .., goal] => self.change(ChangeMembers::ReplaceAllVoters(goal.clone()), true).await,
            _ => Ok(()),
        }
    }

    /// Waits until a member has what the log holds now.
    pub(super) async fn caught_up(&self, id: RaftNodeId) -> Result<(), RaftError> {
        let goal = self.metrics().last_log_index.unwrap_or(0);
        let mut metrics = self.raft.metrics();
        let has_it = |metrics: &RaftMetrics| {
            !metrics.state.is_leader() || matched(metrics, id).is_some_and(|at| at >= goal)
        };
        metrics.wait_until(has_it).await.map_err(|_| self.stop_reason())?;
        self.check_leading()
    }

    /// All members, as this node sees them while it leads.
    pub(super) fn log_members(&self) -> Vec<LogMember> {
        let metrics = self.metrics();
        let metadata = self.applied.borrow().metadata.clone();
        let last = metrics.last_log_index.unwrap_or(0);
        let members = metrics.membership_config.membership();
        let voters: BTreeSet<_> = members.voter_ids().collect();
        let log_member = |id: RaftNodeId| {
            let record = metadata.node(node_id(id));
            LogMember {
                id: node_id(id),
                votes: voters.contains(&id),
                // A node that leads is there, whatever the log still says of it.
                is_down: node_id(id) != self.identity.node_id
                    && record.is_some_and(|record| record.state == NodeState::Down),
                is_near: matched(&metrics, id)
                    .is_some_and(|at| last.saturating_sub(at) <= CAUGHT_UP_WITHIN),
            }
        };
        members.nodes().map(|(id, _)| log_member(*id)).collect()
    }

    /// How many voters there are, or will be in a moment: while one replaces another there is one less.
    pub(super) fn voters_wanted(&self) -> usize {
        let members = self.members();
        let (voters, all) = (members.voter_ids().count(), members.nodes().count());
        if all > FEW_VOTERS { voters.max(FEW_VOTERS) } else { voters }
    }

    pub(super) fn members(&self) -> Membership {
        self.metrics().membership_config.membership().clone()
    }

    /// Appends a change of the membership and waits until it is applied; does
    /// not `retain` voters that leave as learners.
    async fn change(
        &self,
        change: ChangeMembers<RaftNodeId, BasicNode>,
        retain: bool,
    ) -> Result<(), RaftError> {
        loop {
            let changed = self.raft.change_membership(change.clone(), retain).await;
            return match changed {
                Ok(_) => Ok(()),
                // A change that its client has given up, or this leader's first entry, is not committed yet.
                Err(OpenraftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ))) => {
                    tokio::time::sleep(CHANGE_RETRY_INTERVAL).await;
                    continue;
                }
                // The new leader repeats the change, whether or not it was appended.
                Err(OpenraftError::APIError(
                    ClientWriteError::ForwardToLeader(_)
                    | ClientWriteError::LogEntryDiscarded(_)
                    | ClientWriteError::PreconditionFailed(_),
                )) => Err(RaftError::NotLeader),
                Err(OpenraftError::APIError(ClientWriteError::ChangeMembershipError(e))) => {
                    Err(RaftError::malformed(e))
                }
                Err(OpenraftError::Fatal(e)) => Err(RaftError::stopped(e)),
            };
        }
    }
}

/// How far a member is known to be, on the leader.
pub(super) fn matched(metrics: &RaftMetrics, id: RaftNodeId) -> Option<u64> {
    let progress = metrics.replication.as_ref()?.get(&id)?;
    progress.as_ref().map(|log_id| log_id.index)
}
