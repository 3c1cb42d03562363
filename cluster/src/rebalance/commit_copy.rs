//! Replicas that are copied within a transaction, before it commits: what its coordinator asks of other nodes.

use serde::{Deserialize, Serialize};

use crate::{NodeId, PartitionNumber};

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
