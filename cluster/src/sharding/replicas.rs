//! Replicas of partitions: where they are to be made, and which take the place of a node that is
//! lost.

use std::collections::BTreeMap;

use crate::{NodeId, PartitionNumber, TableId};

/// A partition of a colocation group, and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicated {
    /// The group.
    pub group: TableId,
    /// Of every table of the group.
    pub partition: PartitionNumber,
    /// Where it is written.
    pub node: NodeId,
    /// Nodes with a replica, that of the newest first.
    pub replicas: Vec<NodeId>,
    /// How many there are to be.
    pub wanted: u16,
}

/// A partition and one other node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The group.
    pub group: TableId,
    /// Of every table of the group.
    pub partition: PartitionNumber,
    /// Where the partition is.
    pub source: NodeId,
    /// Where its replica is, or is to be.
    pub destination: NodeId,
}

impl Replicated {
    fn place(&self, destination: NodeId) -> Place {
        let Replicated { group, partition, node: source, .. } = *self;
        Place { group, partition, source, destination }
    }

    fn is_on(&self, node: NodeId) -> bool {
        self.node == node || self.replicas.contains(&node)
    }
}

/// The replicas that take the place of what `lost` wrote. Each partition goes on where least is
/// written.
pub fn after_loss(all: &[Replicated], lost: NodeId, active: &[NodeId]) -> Vec<Place> {
    let mut written: BTreeMap<NodeId, usize> =
        active.iter().map(|it| (*it, all.iter().filter(|one| one.node == *it).count())).collect();
    let mut promoted = Vec::new();
    for one in all.iter().filter(|one| one.node == lost) {
        let present = one.replicas.iter().filter_map(|it| Some((*written.get(it)?, *it)));
        if let Some((_, next)) = present.min() {
            written.entry(next).and_modify(|count| *count += 1);
            promoted.push(one.place(next));
        }
    }
    promoted
}

/// Replicas that are missing. They go to the nodes whose ids follow that of the partition's node:
/// so each node sends its changes, and waits for others with each commit, as few times as possible.
pub fn missing(all: &[Replicated], active: &[NodeId]) -> Vec<Place> {
    let mut missing = Vec::new();
    for one in all.iter().filter(|one| active.contains(&one.node)) {
        let (before, behind): (Vec<NodeId>, Vec<NodeId>) =
            active.iter().partition(|node| **node < one.node);
        let free = behind.into_iter().chain(before).filter(|node| !one.is_on(*node));
        let due = usize::from(one.wanted).saturating_sub(one.replicas.len());
        missing.extend(free.take(due).map(|node| one.place(node)));
    }
    missing
}

/// Replicas that are more than wanted: those on nodes that are gone, then the oldest. A partition
/// whose node is down may have to go on from any of them. Where none are wanted, a user has made them.
pub fn surplus(all: &[Replicated], active: &[NodeId]) -> Vec<Place> {
    let of = |one: &Replicated| {
        let (present, gone): (Vec<NodeId>, Vec<NodeId>) =
            one.replicas.iter().partition(|node| active.contains(node));
        let places = present.into_iter().chain(gone).skip(usize::from(one.wanted));
        places.map(|node| one.place(node)).collect::<Vec<_>>()
    };
    all.iter().filter(|one| one.wanted > 0 && active.contains(&one.node)).flat_map(of).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUP: TableId = TableId(1);

    fn replicated(number: u16, node: u32, replicas: &[u32], wanted: u16) -> Replicated {
        let replicas = replicas.iter().map(|node| NodeId(*node)).collect();
        let (partition, node) = (PartitionNumber(number), NodeId(node));
        Replicated { group: GROUP, partition, node, replicas, wanted }
    }

    fn nodes(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    #[test]
    fn what_a_lost_node_wrote_goes_on_evenly_elsewhere() {
        let mut all: Vec<_> = (0..4).map(|number| replicated(number, 1, &[2, 3], 2)).collect();
        all.push(replicated(4, 1, &[], 1));
        all.push(replicated(5, 2, &[1], 1));
        let promoted = after_loss(&all, NodeId(1), &nodes(&[2, 3]));
        let of = |node| promoted.iter().filter(|it| it.destination == NodeId(node)).count();
        assert_eq!((of(2), of(3), promoted.len()), (2, 2, 4));
    }

    #[test]
    fn the_newest_replicas_on_nodes_that_are_there_stay() {
        let surplus = |replicas, wanted| {
            let all = [replicated(0, 1, replicas, wanted)];
            let surplus = surplus(&all, &nodes(&[1, 2, 3])).into_iter();
            surplus.map(|place| place.destination.0).collect::<Vec<_>>()
        };
        assert!(surplus(&[2, 3], 2).is_empty());
        assert_eq!(surplus(&[2, 3], 1), [3]);
        assert_eq!(surplus(&[4, 2, 3], 1), [3, 4]);
        assert!(surplus(&[2], 0).is_empty());
    }

    #[test]
    fn replicas_of_one_node_are_together() {
        let all: Vec<_> = (0..6).map(|number| replicated(number, 3, &[], 1)).collect();
        let missing = missing(&all, &nodes(&[1, 2, 3]));
        assert!(missing.len() == 6 && missing.iter().all(|it| it.destination == NodeId(1)));
    }

    proptest! {
        #[test]
        fn all_replicas_are_made_and_none_too_many(
            owners in prop::collection::vec(1u32..5, 1..12), wanted in 0u16..4, count in 1u32..5,
        ) {
            let active: Vec<_> = (1..=count).map(NodeId).collect();
            let mut all: Vec<_> = (0u16..).zip(&owners)
                .map(|(number, node)| replicated(number, *node, &[], wanted)).collect();
            for place in missing(&all, &active) {
                let one = &mut all[usize::from(place.partition.0)];
                prop_assert!(!one.is_on(place.destination));
                one.replicas.push(place.destination);
            }
            for one in &all {
                let possible = if active.contains(&one.node) { count as usize - 1 } else { 0 };
                prop_assert_eq!(one.replicas.len(), possible.min(usize::from(wanted)));
            }
            prop_assert_eq!(missing(&all, &active), vec![]);
        }
    }
}
