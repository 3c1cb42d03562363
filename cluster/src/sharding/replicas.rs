//! Replicas of partitions: where to create them, and which to promote when a node is lost.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::metadata::Zones;
use crate::{NodeId, PartitionNumber, TableId};

/// A partition of a colocation group, and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicated {
    /// The colocation group.
    pub group: TableId,
    /// The partition number, the same in every table of the group.
    pub partition: PartitionNumber,
    /// The node that holds the writable partition.
    pub node: NodeId,
    /// Nodes with a replica, that of the newest first.
    pub replicas: Vec<NodeId>,
    /// The number of replicas wanted.
    pub wanted: u16,
}

/// A partition and one other node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The colocation group.
    pub group: TableId,
    /// The partition number, the same in every table of the group.
    pub partition: PartitionNumber,
    /// Where the partition is.
    pub source: NodeId,
    /// Where its replica is, or is to be.
    pub destination: NodeId,
}

impl Replicated {
    pub(super) fn place(&self, destination: NodeId) -> Place {
        let Replicated { group, partition, node: source, .. } = *self;
        Place { group, partition, source, destination }
    }
}

/// Chooses the replicas to promote for the partitions of `lost`, each on the node with the fewest partitions.
pub fn promotions_after_loss(all: &[Replicated], lost: NodeId, active: &[NodeId]) -> Vec<Place> {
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

/// For each active node, the other nodes in the order in which they get its replicas: those in other zones first, then
/// those that have most of them, then those that come first for the fewest other nodes, then those whose ids follow its
/// own. Nodes that are down but hold replicas are among them.
///
/// The first is to have a replica of every partition, so that a failover can promote them all on one
/// node. Keeping replicas together also has a commit wait for as few nodes as possible.
fn preferences(
    all: &[Replicated],
    active: &[NodeId],
    zones: &Zones,
) -> BTreeMap<NodeId, Vec<NodeId>> {
    let mut firsts = Vec::new();
    let of_source = |&source: &NodeId| {
        let partitions = all.iter().filter(|one| one.node == source && one.wanted > 0);
        let held: Vec<NodeId> = partitions.flat_map(|one| &one.replicas).copied().collect();
        let nodes: BTreeSet<NodeId> = active.iter().chain(&held).copied().collect();
        let mut nodes: Vec<_> = nodes.into_iter().filter(|node| *node != source).collect();
        nodes.sort_by_cached_key(|node| {
            let count = |nodes: &[NodeId]| nodes.iter().filter(|it| *it == node).count();
            (Reverse(count(&held)), count(&firsts), *node < source, *node)
        });
        let nodes = zones.spread(&[source], nodes);
        firsts.extend(nodes.first());
        (source, nodes)
    };
    active.iter().map(of_source).collect()
}

/// Replicas that are missing: a partition has too few, none on the node that is to have all of
/// its source's replicas, or has them in fewer zones than it could.
pub fn missing(all: &[Replicated], active: &[NodeId], zones: &Zones) -> Vec<Place> {
    let preferences = preferences(all, active, zones);
    let mut missing = Vec::new();
    for one in all.iter().filter(|one| one.wanted > 0) {
        let Some(preferred) = preferences.get(&one.node) else { continue };
        let wanted = usize::from(one.wanted);
        let mut copies = [&[one.node], &one.replicas[..]].concat();
        let is_free = |node: &NodeId| active.contains(node) && !copies.contains(node);
        let mut free: Vec<_> = preferred.iter().copied().filter(is_free).collect();
        if !free.is_empty() && free.first() == preferred.first() {
            copies.push(free.remove(0));
        }
        for node in zones.spread(&copies, free) {
            let adds_zone = zones.count(&copies) <= wanted && zones.count_with(node, &copies) == 0;
            if copies.len() > wanted && !adds_zone {
                break;
            }
            copies.push(node);
        }
        missing.extend(copies[1 + one.replicas.len()..].iter().map(|node| one.place(*node)));
    }
    missing
}

/// The nodes that get replicas of a partition with its move to `moved.destination`: those where they would be
/// [`missing`] afterwards. A partition that has no replica now gets them later, so that it can move although none can
/// be built.
pub fn after_move(
    all: &[Replicated],
    moved: Place,
    active: &[NodeId],
    zones: &Zones,
) -> Vec<NodeId> {
    let it = (moved.group, moved.partition);
    let mut all = all.to_vec();
    match all.iter_mut().find(|one| (one.group, one.partition) == it) {
        Some(one) if !one.replicas.is_empty() => {
            (one.node, one.replicas) = (moved.destination, Vec::new());
        }
        _ => return Vec::new(),
    }
    let missing = missing(&all, active, zones).into_iter();
    missing.filter(|one| (one.group, one.partition) == it).map(|one| one.destination).collect()
}

/// Replicas that are more than wanted: those on nodes that are down, then those that share a zone, then the oldest, but
/// never the one on the node that is to have all. A replica in sync goes only when those that stay are in sync
/// too; `is_in_sync` is given the source and the replica node.
///
/// A partition whose node is down may need any of its replicas. Where none are wanted, a user has
/// made them.
pub fn surplus(
    all: &[Replicated],
    active: &[NodeId],
    zones: &Zones,
    is_in_sync: impl Fn(NodeId, NodeId) -> bool,
) -> Vec<Place> {
    let preferences = preferences(all, active, zones);
    let mut surplus = Vec::new();
    for one in all.iter().filter(|one| one.wanted > 0) {
        let Some(preferred) = preferences.get(&one.node) else { continue };
        let (mut up, down): (Vec<_>, Vec<_>) =
            one.replicas.iter().partition(|node| active.contains(node));
        up.sort_by_key(|node| Some(node) != preferred.first());
        let nodes = [zones.spread(&[one.node], up), down].concat();
        let Some((kept, extra)) = nodes.split_at_checked(usize::from(one.wanted)) else { continue };
        let is_safe = kept.iter().all(|node| is_in_sync(one.node, *node));
        let dropped = extra.iter().filter(|node| is_safe || !is_in_sync(one.node, **node));
        surplus.extend(dropped.map(|node| one.place(*node)));
    }
    surplus
}

/// The number of partitions that would have too few replicas in sync without those on `leaving`, although the nodes
/// that are `staying` could have them. `is_in_sync` is given the source and the replica node.
pub fn depending_on(
    all: &[Replicated],
    leaving: NodeId,
    staying: &[NodeId],
    is_in_sync: impl Fn(NodeId, NodeId) -> bool,
) -> usize {
    let depends = |one: &&Replicated| {
        let has = |node: &NodeId| one.replicas.contains(node) && is_in_sync(one.node, *node);
        let others = || staying.iter().filter(|node| **node != one.node);
        has(&leaving)
            && others().filter(|node| has(node)).count() < others().count().min(one.wanted.into())
    };
    all.iter().filter(depends).count()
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
        let promoted = promotions_after_loss(&all, NodeId(1), &nodes(&[2, 3]));
        let of = |node| promoted.iter().filter(|it| it.destination == NodeId(node)).count();
        assert_eq!((of(2), of(3), promoted.len()), (2, 2, 4));
    }

    #[test]
    fn replicas_on_nodes_that_are_there_stay() {
        let surplus = |replicas, wanted| {
            let all = [replicated(0, 1, replicas, wanted)];
            let surplus =
                surplus(&all, &nodes(&[1, 2, 3]), &Zones::default(), |_, _| true).into_iter();
            surplus.map(|place| place.destination.0).collect::<Vec<_>>()
        };
        assert!(surplus(&[2, 3], 2).is_empty());
        assert_eq!(surplus(&[2, 3], 1), [3]);
        assert_eq!(surplus(&[4, 2, 3], 1), [3, 4]);
        assert!(surplus(&[2], 0).is_empty());
    }

    #[test]
    fn a_leaving_node_is_needed_until_its_replicas_have_successors_in_sync() {
        let needed = |replicas, wanted, staying, lagging| {
            let all = [replicated(0, 1, replicas, wanted)];
            depending_on(&all, NodeId(2), &nodes(staying), |_, node| node != NodeId(lagging))
        };
        assert_eq!(needed(&[2], 1, &[1, 3], 0), 1);
        assert_eq!(needed(&[2, 3], 1, &[1, 3], 3), 1);
        assert_eq!(needed(&[2, 3], 1, &[1, 3], 0), 0);
        assert_eq!(needed(&[2, 3], 2, &[1, 3, 4], 0), 1);
        assert_eq!(needed(&[2, 3], 2, &[1, 3], 0), 0, "no node is left for the second");
        assert_eq!(needed(&[2], 1, &[1, 3], 2), 0, "its replica protects nothing");
        assert_eq!(needed(&[2], 0, &[1, 3], 0), 0, "it was made by hand");
    }

    #[test]
    fn replicas_of_one_node_are_together() {
        let all: Vec<_> = (0..6).map(|number| replicated(number, 3, &[], 1)).collect();
        let missing = missing(&all, &nodes(&[1, 2, 3]), &Zones::default());
        assert!(missing.len() == 6 && missing.iter().all(|it| it.destination == NodeId(1)));
    }

    #[test]
    fn the_nodes_of_a_zone_have_their_replicas_on_different_nodes_of_another() {
        let all: Vec<_> = (1..=6).map(|node| replicated(node, node.into(), &[], 1)).collect();
        let missing = missing(&all, &nodes(&[1, 2, 3, 4, 5, 6]), &Zones::named("aaabbb"));
        let destinations: Vec<_> = missing.iter().map(|it| it.destination.0).collect();
        assert_eq!(destinations, [4, 5, 6, 1, 2, 3]);
    }

    #[test]
    fn new_replicas_join_the_others_after_a_node_was_added() {
        let all = [replicated(0, 3, &[1], 1), replicated(1, 3, &[], 1)];
        assert_eq!(
            missing(&all, &nodes(&[1, 2, 3, 4]), &Zones::default()),
            [all[1].place(NodeId(1))]
        );
    }

    #[test]
    fn a_partition_that_moves_gets_its_replicas_where_the_destination_has_the_others() {
        let all = [
            replicated(0, 1, &[2], 1),
            replicated(1, 3, &[1], 1),
            replicated(2, 1, &[], 1),
            replicated(3, 1, &[2], 0),
            replicated(4, 2, &[1, 3], 2),
        ];
        let after = |number: usize, node| {
            after_move(&all, all[number].place(NodeId(node)), &nodes(&[1, 2, 3]), &Zones::default())
        };
        assert_eq!(after(0, 3), nodes(&[1]));
        assert_eq!(after(4, 3), nodes(&[1, 2]));
        assert_eq!(
            (after(2, 3), after(3, 3)),
            (vec![], vec![]),
            "there is none, or none is wanted"
        );
    }

    #[test]
    fn a_node_that_is_down_for_a_moment_keeps_its_replicas() {
        let all = [replicated(0, 1, &[2], 1), replicated(1, 1, &[2], 1)];
        assert_eq!(missing(&all, &nodes(&[1, 3]), &Zones::default()), []);
    }

    #[test]
    fn the_only_replica_in_sync_is_no_surplus() {
        let (all, active) = ([replicated(0, 1, &[2, 3], 1)], nodes(&[1, 2, 3]));
        assert_eq!(surplus(&all, &active, &Zones::default(), |_, node| node == NodeId(3)), []);
        assert_eq!(
            surplus(&all, &active, &Zones::default(), |_, _| false),
            [all[0].place(NodeId(3))]
        );
    }

    proptest! {
        #[test]
        fn scattered_replicas_come_together_on_one_node_and_cover_the_zones(
            letters in "[abc.]{4}",
            start in prop::collection::vec((prop::sample::subsequence(vec![2u32, 3, 4], 0..=3), 1u16..3), 1..8),
        ) {
            let (active, zones) = (nodes(&[1, 2, 3, 4]), Zones::named(&letters));
            let mut all: Vec<_> = (0u16..).zip(&start)
                .map(|(number, (replicas, wanted))| replicated(number, 1, replicas, *wanted)).collect();
            // One replica at a time, as jobs make them.
            for _ in 0..4 * all.len() {
                for place in surplus(&all, &active, &zones, |_, _| true) {
                    all[usize::from(place.partition.0)].replicas.retain(|it| *it != place.destination);
                }
                if let Some(place) = missing(&all, &active, &zones).first() {
                    all[usize::from(place.partition.0)].replicas.insert(0, place.destination);
                }
            }
            prop_assert_eq!(missing(&all, &active, &zones), vec![]);
            prop_assert!(all.iter().all(|one| one.replicas.len() == usize::from(one.wanted)));
            prop_assert!(active.iter().any(|node| all.iter().all(|one| one.replicas.contains(node))));
            for one in &all {
                let covered = zones.count(&[&[one.node], &one.replicas[..]].concat());
                prop_assert_eq!(covered, zones.count(&active).min(1 + usize::from(one.wanted)));
            }
        }

        #[test]
        fn all_replicas_are_made_and_none_too_many(
            owners in prop::collection::vec(1u32..5, 1..12), wanted in 0u16..4, count in 1u32..5,
        ) {
            let active: Vec<_> = (1..=count).map(NodeId).collect();
            let mut all: Vec<_> = (0u16..).zip(&owners)
                .map(|(number, node)| replicated(number, *node, &[], wanted)).collect();
            for place in missing(&all, &active, &Zones::default()) {
                let one = &mut all[usize::from(place.partition.0)];
                prop_assert!(one.node != place.destination && !one.replicas.contains(&place.destination));
                one.replicas.push(place.destination);
            }
            for one in &all {
                let possible = if active.contains(&one.node) { count as usize - 1 } else { 0 };
                prop_assert_eq!(one.replicas.len(), possible.min(usize::from(wanted)));
            }
            prop_assert_eq!(missing(&all, &active, &Zones::default()), vec![]);
        }
    }
}
