//! Which changes of an entry are applied together.

use std::collections::BTreeMap;

use crate::TableId;
use crate::replication::Change;

/// Whether changes come from writes that overlapped. They state what rows are, in no particular order.
pub fn are_unordered(changes: &[u8]) -> bool {
    let first = changes.first().copied().and_then(Change::of_code);
    matches!(first, Some(Change::Absent | Change::Present))
}

/// Groups the changes of a transaction's statements so that unique keys hold at the end of each batch.
///
/// A table's unordered changes that follow each other are joined. Those before a TRUNCATE are left
/// out, since they include what its own triggers have written into the emptied table.
pub fn batches(statements: &[(TableId, &[u8])]) -> Vec<(TableId, Vec<u8>)> {
    let mut batches: Vec<(TableId, Vec<u8>)> = Vec::new();
    let mut places: BTreeMap<TableId, Vec<usize>> = BTreeMap::new();
    for (table, changes) in statements {
        let earlier = places.entry(*table).or_default();
        if changes.first() == Some(&Change::Truncate.code()) {
            earlier.drain(..).for_each(|at| batches[at].1.clear());
        }
        match earlier.last().map(|at| &mut batches[*at].1) {
            Some(last) if are_unordered(last) && are_unordered(changes) => last.extend(*changes),
            _ => {
                earlier.push(batches.len());
                batches.push((*table, changes.to_vec()));
            }
        }
    }
    batches.retain(|(_, changes)| !changes.is_empty());
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unordered_changes_are_joined_and_truncated_ones_left_out() {
        let [absent, present, insert, truncate] =
            [Change::Absent, Change::Present, Change::Insert, Change::Truncate].map(|it| it.code());
        let (a, b) = (TableId(1), TableId(2));
        let made = batches(&[
            (a, &[present]),
            (b, &[present]),
            (a, &[absent]),
            (b, &[truncate]),
            (a, &[insert]),
            (a, &[present]),
        ]);
        assert_eq!(
            made,
            [
                (a, vec![present, absent]),
                (b, vec![truncate]),
                (a, vec![insert]),
                (a, vec![present])
            ]
        );
    }
}
