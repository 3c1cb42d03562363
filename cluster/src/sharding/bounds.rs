//! Which hashes a partition is for.
//!
//! A partition is a modulus and a remainder. Its number only names it: that is the remainder until a single
//! partition of the table is split.

use serde::{Deserialize, Serialize};

use super::MAX_PARTITIONS;
use crate::{NodeId, PartitionNumber};

/// The hashes that leave a remainder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// The modulus: a factor or a multiple of those of the table's other partitions.
    pub modulus: u16,
    /// The remainder, less than the modulus.
    pub remainder: u16,
}

impl Bound {
    /// The bound of one of `count` partitions; `bounds` as for [`Layout::new`].
    pub fn of(partition: PartitionNumber, count: usize, bounds: &[Bound]) -> Bound {
        let even = Bound { modulus: count as u16, remainder: partition.0 };
        bounds.get(usize::from(partition.0)).copied().unwrap_or(even)
    }

    /// Whether `hash` is within this bound.
    pub fn holds(self, hash: u64) -> bool {
        hash % u64::from(self.modulus) == u64::from(self.remainder)
    }

    /// Whether all hashes of one of the two are among those of the other.
    pub fn meets(self, other: Bound) -> bool {
        let contains =
            |a: Bound, b: Bound| b.modulus.is_multiple_of(a.modulus) && a.holds(b.remainder.into());
        contains(self, other) || contains(other, self)
    }

    fn halves(self) -> Option<[Bound; 2]> {
        let modulus = Some(self.modulus * 2).filter(|it| *it <= MAX_PARTITIONS)?;
        Some([0, self.modulus].map(|more| Bound { modulus, remainder: self.remainder + more }))
    }
}

/// The partitions of a colocation group, by number, each with its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout(Vec<(Bound, NodeId)>);

impl Layout {
    /// `bounds` is empty if the numbers are the remainders of one modulus.
    pub fn new(placement: &[NodeId], bounds: &[Bound]) -> Layout {
        let bound = |number| Bound::of(PartitionNumber(number), placement.len(), bounds);
        Layout((0..).map(bound).zip(placement.iter().copied()).collect())
    }

    /// What [`Layout::new`] takes.
    pub fn into_parts(self) -> (Vec<NodeId>, Vec<Bound>) {
        let (bounds, placement): (Vec<_>, Vec<_>) = self.0.iter().copied().unzip();
        let is_even = self == Layout::new(&placement, &[]);
        (placement, if is_even { Vec::new() } else { bounds })
    }

    /// The number, bound and node of each partition.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionNumber, Bound, NodeId)> + '_ {
        (0..).zip(&self.0).map(|(number, (bound, node))| (PartitionNumber(number), *bound, *node))
    }

    /// The partition for a hash, and its node.
    pub fn find(&self, hash: u64) -> Option<(PartitionNumber, NodeId)> {
        self.partitions()
            .find(|(_, bound, _)| bound.holds(hash))
            .map(|(number, _, node)| (number, node))
    }

    /// The node for each remainder of the greatest modulus.
    pub fn nodes_by_remainder(&self) -> Vec<NodeId> {
        let greatest = self.0.iter().map(|(bound, _)| bound.modulus).max().unwrap_or(0);
        (0..greatest).filter_map(|hash| Some(self.find(hash.into())?.1)).collect()
    }

    /// The layout with twice or half as many partitions, each where its rows are, or half of them. None for any other
    /// number.
    pub fn with_count(&self, count: usize) -> Option<Layout> {
        let is_even = self.0.iter().all(|(bound, _)| usize::from(bound.modulus) == self.0.len());
        let is_near = count == 2 * self.0.len() || 2 * count == self.0.len();
        (is_even && is_near).then(|| {
            let placement: Vec<_> =
                self.nodes_by_remainder().into_iter().cycle().take(count).collect();
            Layout::new(&placement, &[])
        })
    }

    /// The layout with one partition in two halves. The second one is the last partition, on `node` or beside the
    /// first. None if it is too small.
    pub fn split(&self, partition: PartitionNumber, node: Option<NodeId>) -> Option<Layout> {
        let mut all = self.0.clone();
        let (bound, own) = all.get_mut(usize::from(partition.0))?;
        let ([first, second], node) = (bound.halves()?, node.unwrap_or(*own));
        *bound = first;
        all.push((second, node));
        Some(Layout(all))
    }

    /// The layout with a partition and its other half as one, on the node of the former. None if there is no such half.
    pub fn merge(&self, partition: PartitionNumber) -> Option<Layout> {
        let (own, node) = *self.0.get(usize::from(partition.0))?;
        let modulus = own.modulus.is_multiple_of(2).then_some(own.modulus / 2)?;
        let whole = Bound { modulus, remainder: own.remainder % modulus };
        let [first, second] =
            whole.halves()?.map(|half| self.0.iter().position(|(it, _)| *it == half));
        let mut all = self.0.clone();
        all[first?] = (whole, node);
        all.remove(second?);
        Some(Layout(all))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn even(nodes: &[u32]) -> Layout {
        Layout::new(&nodes.iter().copied().map(NodeId).collect::<Vec<_>>(), &[])
    }

    #[test]
    fn halves_stay_where_their_rows_are() {
        assert_eq!(even(&[3, 1, 2]).with_count(6), Some(even(&[3, 1, 2, 3, 1, 2])));
        assert_eq!(even(&[3, 1, 2, 2]).with_count(2), Some(even(&[3, 1])));
        assert_eq!(even(&[3, 1, 2]).with_count(9), None);
    }

    #[test]
    fn a_merge_undoes_a_split() {
        let split =
            even(&[1, 2, 3]).split(PartitionNumber(1), Some(NodeId(4))).expect("it has halves");
        assert_eq!(split.nodes_by_remainder(), [1, 2, 3, 1, 4, 3].map(NodeId));
        assert_eq!(split.merge(PartitionNumber(0)), None);
        let merged = split.merge(PartitionNumber(3)).expect("it is a half");
        assert_eq!(merged.into_parts(), ([1, 4, 3].map(NodeId).into(), Vec::new()));
    }

    proptest! {
        #[test]
        fn each_hash_has_one_partition(
            count in 1usize..9, steps in prop::collection::vec((any::<bool>(), 0u16..12), 0..30), hash: u64,
        ) {
            let mut layout = even(&vec![1; count]);
            for (splits, number) in steps {
                let number = PartitionNumber(number);
                let Some(next) = (if splits { layout.split(number, None) } else { layout.merge(number) }) else { continue };
                let holding = |it: &Layout| it.0.iter().map(|it| it.0).filter(|it| it.holds(hash)).collect::<Vec<_>>();
                prop_assert_eq!(holding(&next).len(), 1);
                prop_assert!(holding(&next)[0].meets(holding(&layout)[0]));
                layout = next;
            }
        }
    }
}
