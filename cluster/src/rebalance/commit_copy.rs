//! Replicas that are copied within a transaction, before it commits: what its coordinator asks of other nodes, and the
//! *mark* by which a source tells its replica nodes that they have the transaction's earlier changes already.

use serde::{Deserialize, Serialize};

use crate::sharding::MOVING_SCHEMA;
use crate::{NodeId, PartitionNumber, TableId};

/// One step for a partition of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "work")]
pub enum CopyWork {
    /// Answer with all replicas that the node has.
    List,
    /// Register a replica of a new colocation group. Answers whether the node can follow the source.
    Begin {
        /// The partition.
        partition: PartitionNumber,
        /// Its node.
        source: NodeId,
    },
    /// Create the tables that the node's replicas lack. Answers with an [`EmptyReplica`] for each.
    CreateTables,
    /// Add the partition to a stream. Answers with the names of the tables that store its rows.
    Publish {
        /// The replica.
        replica: EmptyReplica,
        /// Whether the stream may have earlier changes of this transaction.
        needs_mark: bool,
    },
    /// Answer with a [`RowBatch`] of the partition.
    Read {
        /// The table that is read.
        part: StoredPart,
        /// [`RowBatch::next`] of the preceding batch, or 0.
        from: u64,
    },
    /// Insert rows into the replica.
    Write {
        /// The table whose replica is written.
        part: StoredPart,
        /// The rows.
        batch: RowBatch,
    },
}

/// A replica of one table that has no rows yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyReplica {
    /// The partition.
    pub partition: PartitionNumber,
    /// Its node.
    pub source: NodeId,
    /// The stream to the replica's node.
    pub stream: String,
}

/// A table that stores rows: a partition, or one of its ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPart {
    /// The partition.
    pub partition: PartitionNumber,
    /// The unqualified name, which its replica has too.
    pub name: String,
}

/// Some rows of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowBatch {
    /// The names of the columns, in the order of the values.
    pub columns: Vec<String>,
    /// The images of the rows, in Base64.
    pub rows: String,
    /// The position of the first row that is left, if any is.
    pub next: Option<u64>,
}

/// The name of the mark for a partition: a table in [`MOVING_SCHEMA`] that is published, written and dropped.
pub fn mark_name(table: TableId, partition: PartitionNumber) -> String {
    format!("copied_{table}_{partition}")
}

/// The partition that a message of the stream marks as copied, if it describes a mark.
pub fn marked_partition(message: &[u8]) -> Option<(TableId, PartitionNumber)> {
    let names = message.strip_prefix(b"R")?.get(4..)?;
    let name = names.strip_prefix(MOVING_SCHEMA.as_bytes())?.strip_prefix(b"\0copied_")?;
    let name = std::str::from_utf8(name.split(|byte| *byte == 0).next()?).ok()?;
    let (table, partition) = name.split_once('_')?;
    Some((TableId(table.parse().ok()?), PartitionNumber(partition.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: char, schema: &str, name: &str) -> Vec<u8> {
        format!("{kind}\0\0\0\x07{schema}\0{name}\0d\0\0").into_bytes()
    }

    #[test]
    fn only_the_description_of_a_mark_marks_a_partition() {
        let marked = (TableId(12), PartitionNumber(3));
        let name = mark_name(marked.0, marked.1);
        assert_eq!(marked_partition(&message('R', MOVING_SCHEMA, &name)), Some(marked));
        assert_eq!(marked_partition(&message('I', MOVING_SCHEMA, &name)), None);
        assert_eq!(marked_partition(&message('R', "public", &name)), None);
        assert_eq!(marked_partition(&message('R', MOVING_SCHEMA, "shard_12_t_3")), None);
        assert_eq!(marked_partition(b"R"), None);
    }
}
