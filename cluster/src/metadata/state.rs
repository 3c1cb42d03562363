//! The metadata state machine: the same entries in the same order make the
//! same state on every node.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::zones::Zones;
use super::{
    Exhausted, FailoverOutcome, LogVersion, MetadataCommand, NodeRecord, NodeState, Outcome,
    Refusal, ReplicaNodes, SequenceBlock, SequenceBounds, SequencePosition, Standby,
};
use crate::ddl_log::{DdlCommand, DdlLog, DdlPosition, DdlRefusal};
use crate::ids::TokenId;
use crate::jobs::{JobCommand, Jobs};
use crate::log_limits::LogLimits;
use crate::restored_server::{Claim, Lack, WalPosition, lack};
use crate::txn::Incarnation;
use crate::{ClusterId, NodeId, SequenceId, SystemIdentifier};

/// Everything the log has decided so far. Small: it travels whole in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    pub(super) cluster_id: Option<ClusterId>,
    #[serde(default)]
    limits: LogLimits,
    #[serde(default)]
    version: LogVersion,
    pub(super) nodes: BTreeMap<NodeId, NodeRecord>,
    /// Ids below this one have been given; a removed node's id stays taken.
    pub(super) next_node_id: NodeId,
    /// Grows with each change of the set of active nodes, and with `AdvanceEpoch`.
    #[serde(default)]
    pub(super) epoch: u64,
    /// The last epoch that began with the announcement of an activation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    announced_epoch: Option<u64>,
    /// How far each sequence has been handed out.
    #[serde(default)]
    pub(super) sequences: BTreeMap<SequenceId, SequencePosition>,
    /// The last incarnation that each member has reported.
    #[serde(default)]
    #[serde(rename = "lives")]
    pub(super) incarnations: BTreeMap<NodeId, Incarnation>,
    /// The end of the WAL of each node that was shut down cleanly and has not started since.
    #[serde(default)]
    pub(super) stopped: BTreeMap<NodeId, WalPosition>,
    /// The major version of PostgreSQL that each node has reported.
    #[serde(default)]
    majors: BTreeMap<NodeId, u32>,
    /// The incarnations of the restored servers that an operator has accepted.
    #[serde(default)]
    pub(super) accepted: BTreeMap<NodeId, Incarnation>,
    /// The standby of each node that has one.
    #[serde(default)]
    pub(super) standbys: BTreeMap<NodeId, Standby>,
    /// The nodes whose standby has taken their place, until they are active again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) promoted: BTreeSet<NodeId>,
    /// The replica nodes of each node.
    #[serde(default)]
    #[serde(rename = "replica_holders")]
    pub(super) replica_nodes: BTreeMap<NodeId, ReplicaNodes>,
    /// The failover outcome of each failed node, until it is active again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) failover_outcomes: BTreeMap<NodeId, FailoverOutcome>,
    #[serde(default, skip_serializing_if = "Zones::is_empty")]
    pub(super) zones: Zones,
    #[serde(default)]
    pub(super) ddl: DdlLog,
    pub(super) jobs: Jobs,
}

impl Default for Metadata {
    fn default() -> Self {
        Metadata {
            cluster_id: None,
            limits: LogLimits::default(),
            version: LogVersion::default(),
            nodes: BTreeMap::new(),
            next_node_id: NodeId(1),
            epoch: 0,
            announced_epoch: None,
            sequences: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            stopped: BTreeMap::new(),
            majors: BTreeMap::new(),
            accepted: BTreeMap::new(),
            standbys: BTreeMap::new(),
            promoted: BTreeSet::new(),
            replica_nodes: BTreeMap::new(),
            failover_outcomes: BTreeMap::new(),
            zones: Zones::default(),
            ddl: DdlLog::default(),
            jobs: Jobs::default(),
        }
    }
}

impl Metadata {
    /// The cluster, once `CreateCluster` was applied.
    pub fn cluster_id(&self) -> Option<&ClusterId> {
        self.cluster_id.as_ref()
    }

    /// What the log accepts.
    pub fn limits(&self) -> &LogLimits {
        &self.limits
    }

    /// What all members can read: nothing else is proposed.
    pub fn version(&self) -> LogVersion {
        self.version
    }

    /// All members, by id.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.values()
    }

    /// One member.
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&id)
    }

    /// Whether a node was a member once and is none any more.
    pub fn has_removed(&self, id: NodeId) -> bool {
        id < self.next_node_id && !self.nodes.contains_key(&id)
    }

    /// Grows with each change of the set of active nodes. A writer to all of them uses it to say which set it means.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether a node may become active in this epoch without copying any further write of replicated tables.
    pub fn is_activation_announced(&self) -> bool {
        self.announced_epoch == Some(self.epoch)
    }

    /// The last incarnation that a member has reported.
    pub fn incarnation_of(&self, id: NodeId) -> Option<Incarnation> {
        self.incarnations.get(&id).copied()
    }

    /// Whether the log knows this system identifier and major version of the node's server.
    pub fn knows_server(&self, id: NodeId, system: SystemIdentifier, major: u32) -> bool {
        self.majors.get(&id) == Some(&major)
            && self.node(id).is_some_and(|node| node.system_identifier == system)
    }

    /// Whether the member's server has said that it is being stopped, and has not begun another incarnation since.
    pub fn has_stopped(&self, id: NodeId) -> bool {
        self.stopped.contains_key(&id)
    }

    /// Whether a shutdown or an accepted restored server is recorded for the member. A new incarnation clears both.
    pub fn has_end_of(&self, id: NodeId) -> bool {
        self.has_stopped(id) || self.accepted.contains_key(&id)
    }

    /// Whether the node is down, and the server that replaces its own has not joined the log yet.
    pub fn awaits_new_server(&self, id: NodeId) -> bool {
        self.is_down(id) && self.accepted.contains_key(&id)
    }

    /// What a restored server may lack; `None` if it may replace its node.
    pub fn lacks(&self, claim: &Claim) -> Option<Lack> {
        if self.accepted.get(&claim.node) == Some(&claim.incarnation) {
            return None;
        }
        lack(&claim.left, self.stopped.get(&claim.node).copied())
    }

    /// The sequences of which values were handed out.
    pub fn sequences(&self) -> impl Iterator<Item = SequenceId> {
        self.sequences.keys().copied()
    }

    /// Where the last block of a sequence ends; `None` if it stands before its bounds.
    pub fn last_given(&self, sequence: SequenceId, bounds: &SequenceBounds) -> Option<i64> {
        let position = self.sequences.get(&sequence).copied();
        position.unwrap_or(SequencePosition::at_start(bounds)).last_given(bounds)
    }

    /// Managed DDL.
    pub fn ddl(&self) -> &DdlLog {
        &self.ddl
    }

    /// All jobs.
    pub fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// Applies one committed entry. A refusal leaves the state as it was.
    pub fn apply(&mut self, command: MetadataCommand) -> Outcome {
        let before = self.active_nodes();
        let outcome = self.apply_command(command);
        self.epoch += u64::from(self.active_nodes() != before);
        self.forget_failovers_of_active_nodes();
        for sequence in self.ddl.take_ended() {
            self.sequences.remove(&sequence);
        }
        outcome
    }

    /// The ids of the active nodes, in ascending order.
    pub fn active_nodes(&self) -> Vec<NodeId> {
        let active = self.nodes.values().filter(|member| member.state == NodeState::Active);
        active.map(|member| member.id).collect()
    }

    fn apply_command(&mut self, command: MetadataCommand) -> Outcome {
        let applied = match command {
            MetadataCommand::CreateCluster { cluster_id, first, limits } => {
                self.create_cluster(cluster_id, first, limits)
            }
            // See `Decided`.
            MetadataCommand::Restore(_) => Err(Refusal::ClusterExists),
            _ if self.cluster_id.is_none() => Err(Refusal::NoCluster),
            MetadataCommand::AddNode { name, connstr, system_identifier } => {
                self.add_node(name, connstr, system_identifier, NodeState::Joining)
            }
            MetadataCommand::AddWitness { connstr, system_identifier } => {
                self.add_node(String::new(), connstr, system_identifier, NodeState::Witness)
            }
            MetadataCommand::ActivateNode { node } => self.activate_node(node),
            MetadataCommand::RemoveNode { node } => self.remove_node(node),
            MetadataCommand::TakeSequenceBlock { sequence, bounds, count } => {
                self.take_block(sequence, &bounds, count)
            }
            MetadataCommand::SetSequence { sequence, bounds, next, count } => {
                Ok(self.set_sequence(sequence, &bounds, next, count))
            }
            MetadataCommand::AdmitNode { node, token } => self.admit_node(node, token),
            MetadataCommand::MarkDown { node } => self.mark_down(node),
            MetadataCommand::ReturnNode { node, position, follows_outcome } => {
                self.return_node(node, position, follows_outcome)
            }
            MetadataCommand::AdvanceEpoch { announces } => {
                self.epoch += 1;
                self.announced_epoch = announces.then_some(self.epoch);
                Ok(Outcome::Applied)
            }
            MetadataCommand::InEpoch(epoch, _) if epoch != self.epoch => Err(Refusal::OtherEpoch),
            MetadataCommand::InEpoch(_, command) => Ok(self.apply_command(*command)),
            MetadataCommand::SetAddress { node, connstr } => self.set_address(node, connstr),
            MetadataCommand::SetZone { node, zone } => self.set_zone(node, zone),
            MetadataCommand::NoteStop { node, incarnation, written } => {
                self.record_stop(node, incarnation, written)
            }
            MetadataCommand::AcceptCopy { node, incarnation } => {
                self.accept_copy(node, incarnation)
            }
            MetadataCommand::TakeBack(claim) => self.take_back(claim),
            MetadataCommand::Standby { node, command } => self.apply_standby(node, command),
            MetadataCommand::Replicas { node, command } => self.apply_replicas(node, command),
            MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node, incarnation }) => {
                self.begin_incarnation(node, incarnation)
            }
            MetadataCommand::Ddl(DdlCommand::StandInLine { .. }) if self.has_several_majors() => {
                Err(DdlRefusal::SeveralMajors { majors: self.majors.values().copied().collect() }
                    .into())
            }
            MetadataCommand::Ddl(command) => {
                self.revoke_before_intent(&command);
                let members = self.members_with_schema();
                let answer = self.ddl.apply(command, &members);
                answer
                    .map(|answer| answer.map_or(Outcome::Applied, Outcome::Ddl))
                    .map_err(Refusal::Ddl)
            }
            MetadataCommand::Job(command) => self.apply_job(command),
            // Their rows are kept apart: see `Decided`.
            MetadataCommand::RowLog(_) => Ok(Outcome::Applied),
            MetadataCommand::NoteServer { node, system_identifier, major } => {
                self.record_server(node, system_identifier, major)
            }
            MetadataCommand::RaiseVersion { to } => {
                self.version = self.version.max(to);
                Ok(Outcome::Applied)
            }
        };
        applied.unwrap_or_else(Outcome::Refused)
    }

    /// Incarnations only grow: an earlier one is a server that should be gone.
    fn begin_incarnation(
        &mut self,
        id: NodeId,
        incarnation: Incarnation,
    ) -> Result<Outcome, Refusal> {
        if !self.nodes.contains_key(&id) {
            return Err(Refusal::UnknownNode { id });
        }
        let known = self.incarnations.entry(id).or_insert(incarnation);
        if *known > incarnation {
            return Err(Refusal::EarlierIncarnation { id });
        }
        *known = incarnation;
        self.forget_incarnation_end(id);
        self.ddl.begin_incarnation(id, incarnation);
        Ok(Outcome::Applied)
    }

    /// Forgets what was recorded about the end of the node's last incarnation.
    fn forget_incarnation_end(&mut self, id: NodeId) {
        self.stopped.remove(&id);
        self.accepted.remove(&id);
    }

    fn record_stop(
        &mut self,
        id: NodeId,
        incarnation: Incarnation,
        written: WalPosition,
    ) -> Result<Outcome, Refusal> {
        if self.incarnation_of(id) != Some(incarnation) {
            return Err(Refusal::EarlierIncarnation { id });
        }
        self.stopped.insert(id, written);
        Ok(Outcome::Applied)
    }

    fn record_server(
        &mut self,
        id: NodeId,
        system_identifier: SystemIdentifier,
        major: u32,
    ) -> Result<Outcome, Refusal> {
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        member.system_identifier = system_identifier;
        self.majors.insert(id, major);
        Ok(Outcome::Applied)
    }

    /// Whether the nodes run different major versions, as they do while the servers are upgraded one by one.
    /// Definitions of one major version may mean nothing, or something else, to another.
    fn has_several_majors(&self) -> bool {
        let first = self.majors.values().next();
        self.majors.values().any(|major| Some(major) != first)
    }

    fn accept_copy(&mut self, id: NodeId, incarnation: Incarnation) -> Result<Outcome, Refusal> {
        if !self.nodes.contains_key(&id) {
            return Err(Refusal::UnknownNode { id });
        }
        self.accepted.insert(id, incarnation);
        Ok(Outcome::Applied)
    }

    fn take_back(&mut self, claim: Claim) -> Result<Outcome, Refusal> {
        let (id, incarnation) = (claim.node, claim.incarnation);
        let lack = self.lacks(&claim);
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        if !member.state.holds_schema() {
            return Err(Refusal::NotInState { id, wanted: NodeState::Active });
        }
        if self.incarnations.get(&id).is_some_and(|known| *known > incarnation) {
            return Err(Refusal::EarlierIncarnation { id });
        }
        if let Some(lack) = lack {
            return Err(Refusal::Incomplete { id, lack });
        }
        member.state = NodeState::Down;
        // From now on the server that had the place is of an earlier incarnation.
        self.incarnations.insert(id, incarnation);
        self.mark_standby_out_of_sync(id);
        self.mark_replicas_out_of_sync(id);
        self.ddl.revoke_of(id);
        Ok(Outcome::Applied)
    }

    fn apply_job(&mut self, command: JobCommand) -> Result<Outcome, Refusal> {
        let answer = self.jobs.apply(command, &self.limits).map_err(Refusal::Job)?;
        Ok(answer.map_or(Outcome::Applied, Outcome::Job))
    }

    fn create_cluster(
        &mut self,
        cluster_id: ClusterId,
        first: NodeRecord,
        limits: LogLimits,
    ) -> Result<Outcome, Refusal> {
        if self.cluster_id.is_some() {
            return Err(Refusal::ClusterExists);
        }
        self.cluster_id = Some(cluster_id);
        self.limits = limits;
        self.next_node_id = NodeId(first.id.0 + 1);
        self.nodes.insert(first.id, first);
        Ok(Outcome::Applied)
    }

    fn add_node(
        &mut self,
        name: String,
        connstr: String,
        system_identifier: SystemIdentifier,
        state: NodeState,
    ) -> Result<Outcome, Refusal> {
        let id = self.next_node_id;
        let name = if name.is_empty() { format!("node{id}") } else { name };
        for member in self.nodes.values() {
            if member.system_identifier == system_identifier {
                return Err(Refusal::AlreadyMember { id: member.id });
            }
            if member.connstr == connstr {
                return Err(Refusal::AddressTaken { id: member.id });
            }
            if member.name == name {
                return Err(Refusal::NameTaken { id: member.id, name });
            }
        }
        self.next_node_id = NodeId(id.0 + 1);
        self.nodes.insert(id, NodeRecord { id, name, connstr, system_identifier, state });
        Ok(Outcome::NodeAdded { id })
    }

    fn set_address(&mut self, id: NodeId, connstr: String) -> Result<Outcome, Refusal> {
        let holder = self.nodes.values().find(|member| member.connstr == connstr);
        if let Some(holder) = holder.filter(|member| member.id != id) {
            return Err(Refusal::AddressTaken { id: holder.id });
        }
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        member.connstr = connstr;
        self.mark_standby_out_of_sync(id);
        Ok(Outcome::Applied)
    }

    fn activate_node(&mut self, id: NodeId) -> Result<Outcome, Refusal> {
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        member.state = NodeState::Active;
        Ok(Outcome::Applied)
    }

    fn take_block(
        &mut self,
        sequence: SequenceId,
        bounds: &SequenceBounds,
        count: u32,
    ) -> Result<Outcome, Refusal> {
        let start = SequencePosition::at_start(bounds);
        let mut position = self.sequences.get(&sequence).copied().unwrap_or(start);
        let block = position.take(bounds, count).map_err(|Exhausted| Refusal::SequenceExhausted)?;
        self.sequences.insert(sequence, position);
        Ok(Outcome::SequenceBlock(block))
    }

    fn set_sequence(
        &mut self,
        sequence: SequenceId,
        bounds: &SequenceBounds,
        next: Option<i64>,
        count: u32,
    ) -> Outcome {
        let mut position = SequencePosition::at_start(bounds);
        position.set(next);
        // At its end there is nothing to hand out, and that is no mistake.
        let block = next.and_then(|_| position.take(bounds, count).ok());
        self.sequences.insert(sequence, position);
        Outcome::SequenceBlock(block.unwrap_or(SequenceBlock { first: bounds.first, count: 0 }))
    }

    /// Advances a sequence past the values that may have been used; `next` is the first free one, if any.
    pub(super) fn raise_sequence(
        &mut self,
        sequence: SequenceId,
        bounds: &SequenceBounds,
        next: Option<i64>,
    ) {
        let start = SequencePosition::at_start(bounds);
        self.sequences.entry(sequence).or_insert(start).raise(bounds, next);
    }

    fn remove_node(&mut self, id: NodeId) -> Result<Outcome, Refusal> {
        self.nodes.remove(&id).ok_or(Refusal::UnknownNode { id })?;
        self.incarnations.remove(&id);
        self.majors.remove(&id);
        self.zones.set(id, None);
        self.standbys.remove(&id);
        self.forget_replicas(id);
        self.forget_incarnation_end(id);
        let members = self.members_with_schema();
        self.ddl.forget(id, &members);
        Ok(Outcome::Applied)
    }

    fn admit_node(&mut self, id: NodeId, token: TokenId) -> Result<Outcome, Refusal> {
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        if member.state.holds_schema() {
            return Err(Refusal::NotInState { id, wanted: NodeState::Joining });
        }
        self.ddl.start_at_tail(id, token)?;
        member.state = NodeState::Active;
        Ok(Outcome::Applied)
    }

    fn mark_down(&mut self, id: NodeId) -> Result<Outcome, Refusal> {
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        if member.state != NodeState::Active {
            return Err(Refusal::NotInState { id, wanted: NodeState::Active });
        }
        member.state = NodeState::Down;
        self.ddl.revoke_of(id);
        Ok(Outcome::Applied)
    }

    fn return_node(
        &mut self,
        id: NodeId,
        position: DdlPosition,
        follows_outcome: bool,
    ) -> Result<Outcome, Refusal> {
        let member = self.nodes.get_mut(&id).ok_or(Refusal::UnknownNode { id })?;
        if member.state != NodeState::Down {
            return Err(Refusal::NotInState { id, wanted: NodeState::Down });
        }
        // A failover that promotes nothing is no schema change, so the position does not show that the node has missed it.
        let has_missed_failover = self.failover_outcomes.contains_key(&id) && !follows_outcome;
        if has_missed_failover
            || self.replica_nodes.get(&id).is_some_and(|replicas| replicas.are_taking_over)
        {
            return Err(Refusal::TakenOver { id });
        }
        if position < self.ddl.tail().position {
            return Err(DdlRefusal::Behind { node: id }.into());
        }
        member.state = NodeState::Active;
        Ok(Outcome::Applied)
    }

    /// The members that have the schema, up or down. Entries are kept for them.
    fn members_with_schema(&self) -> Vec<NodeId> {
        let members = self.nodes.values().filter(|member| member.state.holds_schema());
        members.map(|member| member.id).collect()
    }
}
