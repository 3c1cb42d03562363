//! What a transaction depends on.

use serde::{Deserialize, Serialize};

use super::{RowLogId, RowLogPosition};
use crate::TableId;
use crate::ids::TokenId;

/// The most keys of one table that an entry lists. They travel in one piece, and heartbeats wait behind it.
const MOST_KEYS: usize = 100_000;

/// What a transaction has changed in the tables of one log, and what must not
/// have changed since it looked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    /// One for each table.
    pub tables: Vec<TableFootprint>,
}

/// The row log that a table belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLog {
    /// The log that carries its changes.
    pub log: RowLogId,
    /// See [`TableFootprint::shape`].
    pub shape: TokenId,
}

/// The part of a [`Footprint`] that concerns one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableFootprint {
    /// The table.
    pub table: TableId,
    /// The images are of the table as the schema change under this token has left it; zero as it was made.
    pub shape: TokenId,
    /// Hashes of keys that were written, by what the node had applied when it
    /// wrote them. A row is known by the keys of all its unique indexes, old and
    /// new.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<(RowLogPosition, Vec<u64>)>,
    /// Hashes that declare that a row is referenced, or that a referenced row is gone. They are recorded like keys.
    #[serde(rename = "told", default, skip_serializing_if = "Vec::is_empty")]
    pub declared: Vec<u64>,
    /// Hashes that no other transaction may have declared since these positions.
    #[serde(rename = "untold", default, skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<(RowLogPosition, Vec<u64>)>,
    /// Every row was written (TRUNCATE), as of this position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all_written: Option<RowLogPosition>,
    /// No row may have changed since this position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all_read: Option<RowLogPosition>,
}

impl TableFootprint {
    /// The footprint of a transaction that has done nothing to the table yet.
    pub fn new(table: TableId, shape: TokenId) -> Self {
        let (keys, declared, excluded) = (Vec::new(), Vec::new(), Vec::new());
        TableFootprint { table, shape, keys, declared, excluded, all_written: None, all_read: None }
    }

    /// The keys, each with its position.
    pub fn keys(&self) -> impl Iterator<Item = (RowLogPosition, u64)> {
        self.keys.iter().flat_map(|(base, keys)| keys.iter().map(|key| (*base, *key)))
    }

    /// Turns too many keys into a write of all rows, which conflicts with everything that they would.
    pub fn bounded(mut self) -> Self {
        if self.keys().nth(MOST_KEYS).is_some() {
            let bases = self.keys.drain(..).map(|(base, _)| base);
            self.all_written = bases.chain(self.all_written).min();
        }
        self
    }

    /// Whether the transaction changes the table.
    pub fn writes(&self) -> bool {
        self.all_written.is_some() || !self.keys.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_keys_become_a_write_of_all_rows_as_of_the_earliest() {
        let mut table = TableFootprint::new(TableId(1), TokenId(0));
        table.keys.push((RowLogPosition(3), (0..MOST_KEYS as u64).collect()));
        table.all_written = Some(RowLogPosition(4));
        assert_eq!(table.clone().bounded(), table);
        table.keys.push((RowLogPosition(5), vec![0]));
        let bounded = table.bounded();
        assert_eq!((bounded.keys, bounded.all_written), (vec![], Some(RowLogPosition(3))));
    }
}
