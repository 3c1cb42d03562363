//! Partitions that stay on a node that somebody has chosen for them.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{Balance, Group, PlannedMove, plan};
use crate::{NodeId, PartitionNumber, TableId};

/// A partition of every table of a colocation group, and its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The colocation group.
    pub group: TableId,
    /// The partition number.
    pub partition: PartitionNumber,
    /// The node that the partition is pinned to.
    pub node: NodeId,
    /// Whether only pinned partitions may be there.
    pub is_alone: bool,
}

/// The nodes that take partitions that are not pinned. All of them, if none would be left.
pub fn open_nodes(pins: &[Pin], nodes: &[NodeId]) -> Vec<NodeId> {
    let is_taken = |node: &&NodeId| pins.iter().any(|pin| pin.is_alone && pin.node == **node);
    let open: Vec<_> = nodes.iter().filter(|node| !is_taken(node)).copied().collect();
    if open.is_empty() { nodes.to_vec() } else { open }
}

/// Plans the moves that bring pinned partitions to their nodes, if these `stay`, and balance the other partitions over
/// the nodes that accept them.
pub fn plan_around(
    pins: &[Pin],
    groups: &[Group],
    stay: &[NodeId],
    balance: Balance,
) -> Vec<PlannedMove> {
    let pins: Vec<_> = pins.iter().filter(|pin| stay.contains(&pin.node)).copied().collect();
    let places: BTreeMap<_, _> =
        pins.iter().map(|pin| ((pin.group, pin.partition), pin.node)).collect();
    let mut moves = Vec::new();
    let mut load = BTreeMap::<NodeId, u64>::new();
    let mut others = Vec::new();
    let mut numbers = BTreeMap::new();
    for group in groups {
        let mut left = Vec::new();
        for (partition, part) in (0u16..).map(PartitionNumber).zip(&group.partitions) {
            let (source, bytes) = *part;
            let Some(destination) = places.get(&(group.id, partition)).copied() else {
                numbers.insert((group.id, PartitionNumber(left.len() as u16)), partition);
                left.push(*part);
                continue;
            };
            *load.entry(destination).or_default() += bytes;
            if source != destination {
                moves.push(PlannedMove { group: group.id, partition, source, destination, bytes });
            }
        }
        others.push(Group { id: group.id, partitions: left });
    }
    for one in plan(&load, &others, &open_nodes(&pins, stay), balance) {
        let partition = numbers.get(&(one.group, one.partition)).copied();
        moves.extend(partition.map(|partition| PlannedMove { partition, ..one }));
    }
    moves
}

/// Those moves of a plan without which a pinned partition would not be in its place, or not alone.
pub fn owed_to_pins(pins: &[Pin], moves: Vec<PlannedMove>) -> Vec<PlannedMove> {
    let pinned: BTreeSet<_> = pins.iter().map(|pin| (pin.group, pin.partition)).collect();
    let is_taken = |node: NodeId| pins.iter().any(|pin| pin.is_alone && pin.node == node);
    let is_owed =
        |one: &PlannedMove| pinned.contains(&(one.group, one.partition)) || is_taken(one.source);
    moves.into_iter().filter(is_owed).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pin(group: u64, partition: u16, node: u32, is_alone: bool) -> Pin {
        let (group, partition) = (TableId(group), PartitionNumber(partition));
        Pin { group, partition, node: NodeId(node), is_alone }
    }

    fn nodes(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Where partitions are after the moves.
    fn after(groups: &[Group], moves: &[PlannedMove]) -> BTreeMap<(u64, u16), u32> {
        let mut places = BTreeMap::new();
        for group in groups {
            for (number, (node, _)) in (0u16..).zip(&group.partitions) {
                places.insert((group.id.0, number), node.0);
            }
        }
        for one in moves {
            let place = places.insert((one.group.0, one.partition.0), one.destination.0);
            assert_eq!(place, Some(one.source.0), "{one:?}");
        }
        places
    }

    fn six() -> Group {
        let partitions = [1, 2, 3, 1, 2, 3].map(|node| (NodeId(node), 1)).to_vec();
        Group { id: TableId(7), partitions }
    }

    #[test]
    fn a_pinned_partition_goes_to_its_place_and_what_is_in_its_way_leaves() {
        let (groups, pins) = ([six()], [pin(7, 1, 3, true)]);
        let moves = plan_around(&pins, &groups, &nodes(&[1, 2, 3]), Balance::Count);
        let owed = owed_to_pins(&pins, moves);
        let places = after(&groups, &owed);
        let there: Vec<_> =
            places.iter().filter(|(_, node)| **node == 3).map(|it| it.0.1).collect();
        assert_eq!(there, [1]);
        assert_eq!(owed.len(), 3);
        let pins = [pin(7, 1, 3, false)];
        let moves = plan_around(&pins, &groups, &nodes(&[1, 2, 3]), Balance::Count);
        assert_eq!(owed_to_pins(&pins, moves).len(), 1);
    }

    #[test]
    fn new_partitions_go_elsewhere_if_there_is_a_place() {
        let pins = [pin(7, 1, 3, true), pin(7, 2, 1, false)];
        assert_eq!(open_nodes(&pins, &nodes(&[1, 2, 3])), nodes(&[1, 2]));
        assert_eq!(open_nodes(&pins, &nodes(&[3])), nodes(&[3]));
    }

    proptest! {
        #[test]
        fn whatever_is_pinned_is_in_its_place_after_any_plan(
            placed in prop::collection::vec(prop::collection::vec((1u32..6, 0u64..1000), 1..20), 1..4),
            wanted in prop::collection::btree_map((0u64..4, 0u16..20), (1u32..6, any::<bool>()), 0..6),
            by_size: bool,
        ) {
            let group = |(id, partitions): (usize, Vec<(u32, u64)>)| Group {
                id: TableId(id as u64),
                partitions: partitions.into_iter().map(|(node, bytes)| (NodeId(node), bytes)).collect(),
            };
            let groups: Vec<_> = placed.into_iter().enumerate().map(group).collect();
            let pins: Vec<_> = wanted
                .into_iter()
                .map(|((group, number), (node, is_alone))| pin(group, number, node, is_alone))
                .collect();
            let stay = nodes(&[1, 2, 3, 4]);
            let balance = if by_size { Balance::Size } else { Balance::Count };
            let places = after(&groups, &plan_around(&pins, &groups, &stay, balance));
            let pins: Vec<_> = pins.into_iter().filter(|pin| pin.node.0 < 5).collect();
            let open = open_nodes(&pins, &stay);
            for ((group, number), node) in places {
                match pins.iter().find(|pin| (pin.group.0, pin.partition.0) == (group, number)) {
                    Some(pin) => prop_assert_eq!(node, pin.node.0),
                    None => prop_assert!(open.contains(&NodeId(node))),
                }
            }
        }
    }
}
