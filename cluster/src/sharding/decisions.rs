//! Which nodes keep a copy of the commit decisions of a node without partitions.
//!
//! Decisions reach other nodes with the replicas of their coordinator's partitions. A node without partitions
//! coordinates transactions too, and these would stay in doubt for as long as it is down.

use crate::NodeId;
use crate::metadata::Zones;

/// The `count` nodes that are to follow `source`: those in other zones first, then those whose ids follow its own.
pub fn decision_followers(
    source: NodeId,
    count: u16,
    active: &[NodeId],
    zones: &Zones,
) -> Vec<NodeId> {
    let mut others: Vec<_> = active.iter().copied().filter(|node| *node != source).collect();
    others.sort_unstable_by_key(|node| (*node < source, *node));
    zones.spread(&[source], others).into_iter().take(count.into()).collect()
}

/// The nodes that commits have to wait for. Former followers stay until all `chosen` ones are in sync.
pub fn with_former_followers(chosen: &[NodeId], in_sync: &[NodeId]) -> Vec<NodeId> {
    let is_replaced = chosen.iter().all(|node| in_sync.contains(node));
    let former = in_sync.iter().filter(|node| !is_replaced && !chosen.contains(node));
    chosen.iter().chain(former).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<const N: usize>(ids: [u32; N]) -> Vec<NodeId> {
        ids.map(NodeId).to_vec()
    }

    #[test]
    fn the_next_active_nodes_follow() {
        let (active, zones) = (nodes([1, 2, 4, 5]), Zones::default());
        assert_eq!(decision_followers(NodeId(2), 1, &active, &zones), nodes([4]));
        assert_eq!(decision_followers(NodeId(4), 2, &active, &zones), nodes([5, 1]));
        assert_eq!(decision_followers(NodeId(4), 0, &active, &zones), nodes([]));
        assert_eq!(decision_followers(NodeId(1), 2, &nodes([1]), &zones), nodes([]));
    }

    #[test]
    fn a_follower_stays_until_its_successor_is_in_sync() {
        assert_eq!(with_former_followers(&nodes([2]), &nodes([3])), nodes([2, 3]));
        assert_eq!(with_former_followers(&nodes([2]), &nodes([2, 3])), nodes([2]));
        assert_eq!(with_former_followers(&nodes([]), &nodes([3])), nodes([]));
    }
}
