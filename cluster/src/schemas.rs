//! On which node a distributed schema goes.

use crate::sharding::place;
use crate::{NodeId, TableId};

/// Chooses one of the nodes with the fewest schemas. `homes` are the nodes of all distributed schemas that there are,
/// `group` is the new one's. `None` if there are no nodes.
pub fn choose_node(group: TableId, homes: &[NodeId], nodes: &[NodeId]) -> Option<NodeId> {
    let held = |node: &NodeId| homes.iter().filter(|home| *home == node).count();
    let fewest = nodes.iter().map(held).min()?;
    let fewest: Vec<_> = nodes.iter().copied().filter(|node| held(node) == fewest).collect();
    place(group, 1, &fewest).first().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(5)];

    #[test]
    fn schemas_are_spread_evenly() {
        let mut homes = Vec::new();
        for group in 1..=30 {
            homes.extend(choose_node(TableId(group), &homes, &NODES));
        }
        let held = NODES.map(|node| homes.iter().filter(|home| **home == node).count());
        assert_eq!(held, [10, 10, 10]);
    }

    #[test]
    fn a_new_node_gets_the_next_ones() {
        let homes = [NodeId(1), NodeId(2), NodeId(1), NodeId(2)];
        assert_eq!(choose_node(TableId(9), &homes, &NODES), Some(NodeId(5)));
        assert_eq!(choose_node(TableId(9), &homes, &[]), None);
    }
}
