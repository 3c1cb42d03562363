//! Nodes that have replicas of a node's partitions, as the metadata log knows them.
//!
//! Replica nodes *in sync* have every change of these partitions that the node has acknowledged: it waits for them at
//! each commit, and continues without one only after the log has recorded that. So their replicas may be promoted when
//! the node is down.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{FailoverOutcome, Metadata, NodeState, Outcome, Refusal};
use crate::NodeId;
use crate::txn::Incarnation;

/// The replica nodes of one node's partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNodes {
    /// The replica nodes that each commit waits for.
    pub in_sync: BTreeSet<NodeId>,
    /// The number of the last report that set `in_sync`.
    pub note: u64,
    /// Whether a failover to these nodes is in progress.
    pub are_taking_over: bool,
}

/// About the replicas of a node's partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaCommand {
    /// Reports which replica nodes the node's commits wait for from now on.
    NoteSync {
        /// The incarnation of the node's server.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// As in [`ReplicaNodes::in_sync`].
        in_sync: BTreeSet<NodeId>,
        /// The report's number, so that a delayed report cannot override a later one.
        note: u64,
    },
    /// Begins the failover of a node that is down. The node cannot return before it ends.
    BeginTakeover,
    /// Lets the node return after all. Accepted only before its failover has an outcome; the replicas stay in sync.
    LiftFence,
    /// Settles the transactions that the node has coordinated. Accepted only during its failover.
    RecordOutcome(FailoverOutcome),
    /// The failover is over, and the node may return.
    EndTakeover,
}

impl Metadata {
    /// The replica nodes of one node's partitions.
    pub fn replica_nodes(&self, id: NodeId) -> Option<&ReplicaNodes> {
        self.replica_nodes.get(&id)
    }

    /// Whether the node fails over automatically when it is down.
    pub fn is_replaceable(&self, id: NodeId) -> bool {
        self.has_standby_in_sync(id)
            || self.replica_nodes(id).is_some_and(|replicas| !replicas.in_sync.is_empty())
    }

    /// Whether the node must fail over to its replicas: it is down and has no standby in sync.
    pub fn needs_failover(&self, id: NodeId) -> bool {
        let is_down = self.node(id).is_some_and(|member| member.state == NodeState::Down);
        is_down && self.is_replaceable(id) && !self.has_standby_in_sync(id)
    }

    pub(super) fn apply_replicas(
        &mut self,
        id: NodeId,
        command: ReplicaCommand,
    ) -> Result<Outcome, Refusal> {
        if !self.nodes.contains_key(&id) {
            return Err(Refusal::UnknownNode { id });
        }
        match command {
            ReplicaCommand::NoteSync { incarnation, in_sync, note } => {
                if self.incarnation_of(id) != Some(incarnation) {
                    return Err(Refusal::EarlierIncarnation { id });
                }
                let replicas = self.replica_nodes.entry(id).or_default();
                if replicas.are_taking_over {
                    return Err(Refusal::TakenOver { id });
                }
                if note > replicas.note {
                    (replicas.in_sync, replicas.note) = (in_sync, note);
                }
            }
            ReplicaCommand::BeginTakeover => {
                if !self.needs_failover(id) {
                    return Err(Refusal::NotInState { id, wanted: NodeState::Down });
                }
                self.replica_nodes.entry(id).or_default().are_taking_over = true;
            }
            ReplicaCommand::LiftFence => {
                if self.failover_outcome(id).is_some() {
                    return Err(Refusal::TakenOver { id });
                }
                self.replica_nodes.entry(id).or_default().are_taking_over = false;
            }
            ReplicaCommand::RecordOutcome(outcome) => self.record_outcome(id, outcome)?,
            ReplicaCommand::EndTakeover => {
                let replicas = self.replica_nodes.entry(id).or_default();
                replicas.are_taking_over = false;
                replicas.in_sync.clear();
            }
        }
        Ok(Outcome::Applied)
    }

    /// Marks replicas of and on a node as out of sync when its server is replaced: the new one may lack them, and
    /// streams to nobody.
    pub(super) fn mark_replicas_out_of_sync(&mut self, id: NodeId) {
        // Once participants follow the outcome of a failover, only the replicas agree with them.
        let must_fail_over = self.is_failing_over(id) && self.failover_outcome(id).is_some();
        if !must_fail_over && let Some(replicas) = self.replica_nodes.get_mut(&id) {
            replicas.in_sync.clear();
        }
        for replicas in self.replica_nodes.values_mut() {
            replicas.in_sync.remove(&id);
        }
    }

    /// Forgets the replicas of and on a removed node.
    pub(super) fn forget_replicas(&mut self, id: NodeId) {
        self.mark_replicas_out_of_sync(id);
        self.replica_nodes.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::MetadataCommand;
    use crate::metadata::founded::started;

    const NODE: NodeId = NodeId(1);

    fn tell(metadata: &mut Metadata, command: ReplicaCommand) -> Outcome {
        metadata.apply(MetadataCommand::Replicas { node: NODE, command })
    }

    fn note(incarnation: u64, note: u64, in_sync: &[u32]) -> ReplicaCommand {
        let in_sync = in_sync.iter().map(|id| NodeId(*id)).collect();
        ReplicaCommand::NoteSync { incarnation: Incarnation(incarnation), in_sync, note }
    }

    #[test]
    fn partitions_go_on_from_replicas_that_were_in_sync_when_the_node_went_down() {
        let mut metadata = started();
        tell(&mut metadata, note(10, 2, &[2, 3]));
        assert_eq!(tell(&mut metadata, note(10, 1, &[])), Outcome::Applied, "it comes late");
        assert!(metadata.is_replaceable(NODE) && !metadata.needs_failover(NODE));
        let active = Refusal::NotInState { id: NODE, wanted: NodeState::Down };
        assert_eq!(
            tell(&mut metadata, ReplicaCommand::BeginTakeover),
            Outcome::Refused(active.clone())
        );
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        assert!(metadata.needs_failover(NODE));
        for _ in 0..2 {
            assert_eq!(tell(&mut metadata, ReplicaCommand::BeginTakeover), Outcome::Applied);
        }
        let refused = Outcome::Refused(Refusal::TakenOver { id: NODE });
        assert_eq!(tell(&mut metadata, note(10, 3, &[])), refused);
        let back = MetadataCommand::ReturnNode {
            node: NODE,
            position: Default::default(),
            follows_outcome: false,
        };
        assert_eq!(metadata.apply(back.clone()), refused);
        tell(&mut metadata, ReplicaCommand::EndTakeover);
        assert!(!metadata.is_replaceable(NODE));
        assert_eq!(metadata.apply(back), Outcome::Applied);
        assert_eq!(tell(&mut metadata, ReplicaCommand::BeginTakeover), Outcome::Refused(active));
    }

    #[test]
    fn a_server_of_an_earlier_incarnation_says_nothing_of_its_replicas() {
        let mut metadata = started();
        let earlier = Outcome::Refused(Refusal::EarlierIncarnation { id: NODE });
        assert_eq!(tell(&mut metadata, note(9, 1, &[2])), earlier);
        assert!(!metadata.is_replaceable(NODE));
    }

    #[test]
    fn a_copy_of_a_data_directory_holds_no_replica_in_sync() {
        let mut metadata = started();
        tell(&mut metadata, note(10, 1, &[2, 3]));
        metadata.mark_replicas_out_of_sync(NodeId(2));
        let replicas = metadata.replica_nodes(NODE).expect("there are some");
        assert_eq!(replicas.in_sync, BTreeSet::from([NodeId(3)]));
        metadata.mark_replicas_out_of_sync(NODE);
        assert!(!metadata.is_replaceable(NODE));
    }
}
