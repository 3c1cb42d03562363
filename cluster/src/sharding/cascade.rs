//! Divides an ON UPDATE CASCADE for many keys into statements, none of which finds rows that an earlier one has changed.

use std::collections::HashMap;
use std::hash::Hash;

/// Divides changes from an old key to a new one, or to NULL, into batches of their indexes. A key is given up no later
/// than it is taken. A batch has at most `size` changes, unless they pass their keys round in a cycle, or two changes
/// have the same old key.
pub fn cascade_batches<K: Eq + Hash>(changes: &[(K, Option<K>)], size: usize) -> Vec<Vec<usize>> {
    let by_old_key: HashMap<&K, usize> = changes.iter().map(|(old, _)| old).zip(0..).collect();
    if by_old_key.len() < changes.len() {
        return vec![(0..changes.len()).collect()];
    }
    let former_holder = |at: usize| by_old_key.get(changes[at].1.as_ref()?).copied();
    let mut is_seen = vec![false; changes.len()];
    let mut batches: Vec<Vec<usize>> = Vec::new();
    for first in 0..changes.len() {
        let (mut chain, mut next) = (Vec::new(), Some(first));
        while let Some(at) = next.filter(|at| !is_seen[*at]) {
            is_seen[at] = true;
            chain.push(at);
            next = former_holder(at);
        }
        let cycle_start = chain.iter().position(|at| Some(*at) == next);
        let (chain, cycle) = chain.split_at(cycle_start.unwrap_or(chain.len()));
        for together in [cycle].into_iter().chain(chain.rchunks(1)).filter(|it| !it.is_empty()) {
            match batches.last_mut().filter(|last| last.len() + together.len() <= size) {
                Some(last) => last.extend(together),
                None => batches.push(together.to_vec()),
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_chain_is_divided_from_its_end() {
        let changes = Vec::from_iter((1..=5).map(|key| (key, Some(key + 1))));
        assert_eq!(cascade_batches(&changes, 2), [vec![4, 3], vec![2, 1], vec![0]]);
    }

    #[test]
    fn a_cycle_stays_together() {
        let changes = [(1, Some(2)), (2, Some(3)), (3, Some(1)), (4, None)];
        assert_eq!(cascade_batches(&changes, 2), [vec![0, 1, 2], vec![3]]);
    }

    #[test]
    fn changes_of_the_same_key_are_not_divided() {
        assert_eq!(cascade_batches(&[(1, Some(2)), (2, None), (1, Some(3))], 1), [[0, 1, 2]]);
    }

    proptest! {
        #[test]
        fn each_key_changes_once(new in prop::collection::vec(prop::option::of(0..16usize), 0..12), size in 1..5usize) {
            let changes = Vec::from_iter(new.iter().copied().enumerate());
            let mut rows = Vec::from_iter((0..new.len()).map(Some));
            for batch in cascade_batches(&changes, size) {
                for row in &mut rows {
                    if let Some(at) = batch.iter().find(|at| Some(changes[**at].0) == *row) {
                        *row = changes[*at].1;
                    }
                }
            }
            prop_assert_eq!(rows, new);
        }
    }
}
