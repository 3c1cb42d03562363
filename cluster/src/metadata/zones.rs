//! Zones: groups of servers that may fail together, such as a rack or a data centre.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Metadata, Outcome, Refusal};
use crate::NodeId;

/// The zone of each node that has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Zones(BTreeMap<NodeId, String>);

impl Zones {
    /// The zone of a node.
    pub fn of(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node).map(String::as_str)
    }

    /// How many of `nodes` are in the zone of `node`. A node without a zone shares it with no other.
    pub fn count_with(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        let zone = self.of(node);
        nodes.iter().filter(|it| **it == node || zone.is_some() && self.of(**it) == zone).count()
    }

    /// In how many zones `nodes` are.
    pub fn count(&self, nodes: &[NodeId]) -> usize {
        (0..nodes.len()).filter(|at| self.count_with(nodes[*at], &nodes[..*at]) == 0).count()
    }

    /// Orders `candidates` so that each is in a zone with the fewest of `taken` and of the candidates before it. Apart
    /// from that their order is kept.
    pub fn spread(&self, taken: &[NodeId], mut candidates: Vec<NodeId>) -> Vec<NodeId> {
        if self.is_empty() {
            return candidates;
        }
        let mut order = taken.to_vec();
        while let Some(next) =
            (0..candidates.len()).min_by_key(|at| self.count_with(candidates[*at], &order))
        {
            order.push(candidates.remove(next));
        }
        order.split_off(taken.len())
    }

    /// Whether no node has a zone.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn set(&mut self, node: NodeId, zone: Option<String>) {
        match zone {
            Some(zone) => self.0.insert(node, zone),
            None => self.0.remove(&node),
        };
    }

    /// For tests: node 1 is in the zone that the first letter names, and so on. A dot stands for no zone.
    #[cfg(test)]
    pub(crate) fn named(letters: &str) -> Zones {
        let zones = (1..).map(NodeId).zip(letters.chars()).filter(|(_, letter)| *letter != '.');
        Zones(zones.map(|(node, letter)| (node, letter.to_string())).collect())
    }
}

impl Metadata {
    /// The zones of the nodes.
    pub fn zones(&self) -> &Zones {
        &self.zones
    }

    pub(super) fn set_zone(
        &mut self,
        id: NodeId,
        zone: Option<String>,
    ) -> Result<Outcome, Refusal> {
        self.node(id).ok_or(Refusal::UnknownNode { id })?;
        self.zones.set(id, zone);
        Ok(Outcome::Applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::founded::started;
    use crate::metadata::{MetadataCommand, StandbyCommand};

    #[test]
    fn nodes_are_spread_over_zones_in_their_order() {
        let zones = Zones::named("aabbc..");
        let spread = zones.spread(&[NodeId(1)], (2..=7).map(NodeId).collect());
        assert_eq!(spread, [3, 5, 6, 7, 2, 4].map(NodeId));
        assert_eq!(zones.count(&spread), 5);
    }

    #[test]
    fn a_node_is_in_the_zone_of_the_standby_that_has_replaced_its_server() {
        let (mut metadata, node) = (started(), NodeId(1));
        let of_standby = |command| MetadataCommand::Standby { node, command };
        let set = of_standby(StandbyCommand::SetZone { zone: Some("west".into()) });
        assert_eq!(metadata.apply(set.clone()), Outcome::Refused(Refusal::NoStandby { id: node }));
        metadata.apply(MetadataCommand::SetZone { node, zone: Some("east".into()) });
        metadata
            .apply(of_standby(StandbyCommand::Add { connstr: "host=s".into(), name: "s".into() }));
        metadata.apply(set);
        assert_eq!(metadata.zones().of(node), Some("east"));
        metadata.apply(MetadataCommand::SetAddress { node, connstr: "host=s".into() });
        assert_eq!(metadata.zones().of(node), Some("west"));
    }
}
