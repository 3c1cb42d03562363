//! Nodes that have replicas of a node's partitions, as the metadata log knows them.
//!
//! Those *in sync* have every change of these partitions that the node has acknowledged: it waits
//! for them with each commit, and goes on without one only after the log has noted that. So they
//! may go on in the place of a node that is down.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{FailoverOutcome, Metadata, NodeState, Outcome, Refusal};
use crate::NodeId;
use crate::txn::Incarnation;

/// Those with replicas of one node's partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNodes {
    /// The node waits for these with each commit.
    pub in_sync: BTreeSet<NodeId>,
    /// Of the last note about that.
    pub note: u64,
    /// The node's partitions are about to go on from their replicas.
    pub are_taking_over: bool,
}

/// About the replicas of a node's partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaCommand {
    /// The node waits for these from now on, and for no others.
    NoteSync {
        /// Of the node's server.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// As in [`ReplicaHolders::in_sync`].
        in_sync: BTreeSet<NodeId>,
        /// Notes are numbered: one that was under way for long changes nothing after a later one.
        note: u64,
    },
    /// The node is down, and its partitions go on from their replicas. It does not come back
    /// before that is done.
    BeginTakeover,
    /// Settles the transactions that the node has coordinated. Accepted only during its failover.
    RecordOutcome(FailoverOutcome),
    /// The failover is over, and the node may return.
    EndTakeover,
}

impl Metadata {
    /// Those with replicas of the node's partitions.
    pub fn replica_nodes(&self, id: NodeId) -> Option<&ReplicaNodes> {
        self.replica_nodes.get(&id)
    }

    /// Whether others go on in the node's place by themselves when it is down.
    pub fn is_replaceable(&self, id: NodeId) -> bool {
        self.has_standby_in_sync(id)
            || self.replica_nodes(id).is_some_and(|holders| !holders.in_sync.is_empty())
    }

    /// Whether the node's partitions are to go on from their replicas: nothing else takes its place.
    pub fn needs_takeover(&self, id: NodeId) -> bool {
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
                let holders = self.replica_nodes.entry(id).or_default();
                if holders.are_taking_over {
                    return Err(Refusal::TakenOver { id });
                }
                if note > holders.note {
                    (holders.in_sync, holders.note) = (in_sync, note);
                }
            }
            ReplicaCommand::BeginTakeover => {
                if !self.needs_takeover(id) {
                    return Err(Refusal::NotInState { id, wanted: NodeState::Down });
                }
                self.replica_nodes.entry(id).or_default().are_taking_over = true;
            }
            ReplicaCommand::RecordOutcome(outcome) => self.record_outcome(id, outcome)?,
            ReplicaCommand::EndTakeover => {
                let holders = self.replica_nodes.entry(id).or_default();
                holders.are_taking_over = false;
                holders.in_sync.clear();
            }
        }
        Ok(Outcome::Applied)
    }

    /// Another server has the node's place: it may lack replicas, and nobody receives from it.
    pub(super) fn doubt_replicas(&mut self, id: NodeId) {
        // Once participants follow the outcome of a failover, only the replicas agree with them.
        let must_fail_over = self.is_failing_over(id) && self.failover_outcome(id).is_some();
        if !must_fail_over && let Some(holders) = self.replica_nodes.get_mut(&id) {
            holders.in_sync.clear();
        }
        for holders in self.replica_nodes.values_mut() {
            holders.in_sync.remove(&id);
        }
    }

    /// The node is no member any more.
    pub(super) fn forget_replicas(&mut self, id: NodeId) {
        self.doubt_replicas(id);
        self.replica_nodes.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::founded::founded;
    use crate::metadata::{DdlCommand, MetadataCommand};

    const NODE: NodeId = NodeId(1);

    /// A cluster whose first node is in its life 10.
    fn cluster() -> Metadata {
        let mut metadata = founded();
        metadata.apply(MetadataCommand::Ddl(DdlCommand::BeginIncarnation {
            node: NODE,
            incarnation: Incarnation(10),
        }));
        metadata
    }

    fn tell(metadata: &mut Metadata, command: ReplicaCommand) -> Outcome {
        metadata.apply(MetadataCommand::Replicas { node: NODE, command })
    }

    fn note(incarnation: u64, note: u64, in_sync: &[u32]) -> ReplicaCommand {
        let in_sync = in_sync.iter().map(|id| NodeId(*id)).collect();
        ReplicaCommand::NoteSync { incarnation: Incarnation(incarnation), in_sync, note }
    }

    #[test]
    fn partitions_go_on_from_replicas_that_were_in_sync_when_the_node_went_down() {
        let mut metadata = cluster();
        tell(&mut metadata, note(10, 2, &[2, 3]));
        assert_eq!(tell(&mut metadata, note(10, 1, &[])), Outcome::Applied, "it comes late");
        assert!(metadata.is_replaceable(NODE) && !metadata.needs_takeover(NODE));
        let active = Refusal::NotInState { id: NODE, wanted: NodeState::Down };
        assert_eq!(
            tell(&mut metadata, ReplicaCommand::BeginTakeover),
            Outcome::Refused(active.clone())
        );
        metadata.apply(MetadataCommand::MarkDown { node: NODE });
        assert!(metadata.needs_takeover(NODE));
        for _ in 0..2 {
            assert_eq!(tell(&mut metadata, ReplicaCommand::BeginTakeover), Outcome::Applied);
        }
        let refused = Outcome::Refused(Refusal::TakenOver { id: NODE });
        assert_eq!(tell(&mut metadata, note(10, 3, &[])), refused);
        let back = MetadataCommand::ReturnNode { node: NODE, position: Default::default() };
        assert_eq!(metadata.apply(back.clone()), refused);
        tell(&mut metadata, ReplicaCommand::EndTakeover);
        assert!(!metadata.is_replaceable(NODE));
        assert_eq!(metadata.apply(back), Outcome::Applied);
        assert_eq!(tell(&mut metadata, ReplicaCommand::BeginTakeover), Outcome::Refused(active));
    }

    #[test]
    fn a_server_of_an_earlier_life_says_nothing_of_its_replicas() {
        let mut metadata = cluster();
        let earlier = Outcome::Refused(Refusal::EarlierIncarnation { id: NODE });
        assert_eq!(tell(&mut metadata, note(9, 1, &[2])), earlier);
        assert!(!metadata.is_replaceable(NODE));
    }

    #[test]
    fn a_copy_of_a_data_directory_holds_no_replica_in_sync() {
        let mut metadata = cluster();
        tell(&mut metadata, note(10, 1, &[2, 3]));
        metadata.doubt_replicas(NodeId(2));
        let holders = metadata.replica_nodes(NODE).expect("there are some");
        assert_eq!(holders.in_sync, BTreeSet::from([NodeId(3)]));
        metadata.doubt_replicas(NODE);
        assert!(!metadata.is_replaceable(NODE));
    }
}
