//! What the driver of a move has nodes do.

use serde::{Deserialize, Serialize};

use super::{Lsn, Relocation};
use crate::NodeId;
use crate::ddl_log::DdlTail;

/// Part of a distributed transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "move")]
pub enum MoveCommand {
    /// Every node: record the move, unless the partition is on the move or not on its source.
    Register {
        /// The move.
        relocation: Relocation,
        /// The schema change that the node must have applied before.
        after: Option<DdlTail>,
    },
    /// Every node: forget the move.
    Forget(Relocation),
    /// Every node: read the catalogs that the cutover will use. Nobody waits for it yet.
    GetReady(Relocation),
    /// Source and destination: lock the tables.
    Lock {
        /// The move.
        relocation: Relocation,
        /// The timeout of each lock wait, in milliseconds.
        timeout_ms: u32,
    },
    /// The cutover: every node updates the shard map; source and destination swap local and remote partition.
    Switch(Relocation),
    /// The same, and the copies on further nodes become the partition's replicas.
    SwitchWithReplicas {
        /// The move.
        relocation: Relocation,
        /// The replicas that it brings along.
        replicas: NewReplicas,
    },
}

/// The replicas that a partition has from the cutover of its move on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewReplicas {
    /// Each replica node, with the name of the stream that it gets from the move's destination.
    pub streams: Vec<(NodeId, String)>,
    /// A position of the destination's WAL from before the cutover. Earlier changes are of an earlier stay there.
    pub since: Lsn,
}

/// A piece of work in a transaction of its own, on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "work")]
pub enum MoveWork {
    /// Returns an [`ObservedSource`](super::ObservedSource).
    ObserveSource(Relocation),
    /// Returns an [`ObservedDestination`](super::ObservedDestination).
    ObserveDestination(Relocation),
    /// On the source: creates the publication.
    Publish(Relocation),
    /// On the source: creates the replication slot.
    MakeSlot(Relocation),
    /// On the source: returns a [`SourceDescription`].
    Describe(Relocation),
    /// On the destination: creates the transfer targets.
    MakeLeaves {
        /// The move.
        relocation: Relocation,
        /// The description of the source's leaves.
        description: SourceDescription,
    },
    /// On the destination: copies the rows, as fast as its settings allow.
    Copy(Relocation),
    /// On the destination: builds the indexes.
    MakeIndexes {
        /// The move.
        relocation: Relocation,
        /// The description of the source's leaves.
        description: SourceDescription,
    },
    /// On the destination: returns a [`CaughtUp`].
    CatchUp {
        /// The move.
        relocation: Relocation,
        /// Others wait for it: what only helps the next round is left out.
        is_last: bool,
    },
    /// On the source and on the destination: returns who has locks on the tables, a
    /// line each.
    HoldersOfLocks(Relocation),
    /// On the source: returns the transactions that a slot waits for, a line each.
    OldTransactions,
    /// On the destination: discards the copy.
    Discard(Relocation),
    /// On the source and on the destination: removes what the move has left behind.
    CleanUp(Relocation),
    /// On the destination: returns the name of the stream that brings it the source's changes.
    NameStream(Relocation),
    /// On the source: there is to be a stream of this name.
    OpenStream {
        /// The stream's name.
        name: String,
    },
    /// On the source: it keeps changes for the stream.
    KeepChanges {
        /// The stream's name.
        name: String,
    },
    /// On the source: blocks writers until the transaction ends. Returns an [`Lsn`].
    Hold {
        /// The move.
        relocation: Relocation,
        /// The timeout of each lock wait, in milliseconds.
        timeout_ms: u32,
    },
    /// On the destination: the copies are a replica.
    Adopt {
        /// The move.
        relocation: Relocation,
        /// Changes before this position are in them.
        since: Lsn,
    },
    /// On the source: the stream brings the changes of the partition from now on.
    AddToStream {
        /// The move.
        relocation: Relocation,
        /// The stream.
        name: String,
    },
    /// On the source: what it has decided as a coordinator, as JSON.
    Decisions,
    /// On the destination: completes the replica, now that the source streams its changes.
    Complete {
        /// The move.
        relocation: Relocation,
        /// The source's decisions: the stream brings later ones only.
        decisions: String,
    },
    /// On the destination of a move and on its future replica nodes: the streams between them are to get in sync, though
    /// they may bring no partition yet. Returns the node's WAL position as an [`Lsn`].
    ExpectReplicas {
        /// The move.
        relocation: Relocation,
        /// The future replica nodes.
        nodes: Vec<NodeId>,
    },
    /// On the source: waits until nodes with replicas have received everything.
    WaitForHolders {
        /// The replica nodes.
        holders: Vec<NodeId>,
    },
    /// On the destination: records the current step, for monitoring.
    Note {
        /// The move.
        relocation: Relocation,
        /// The step's name.
        phase: String,
    },
}

/// What there is to move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceDescription {
    /// The leaves, by table id.
    pub leaves: Vec<LeafDescription>,
}

/// One leaf.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafDescription {
    /// The leaf's name.
    pub name: String,
    /// The size of the leaf's rows and TOAST.
    pub bytes: i64,
    /// The planner's row estimate; unknown before the first ANALYZE or VACUUM.
    pub rows: Option<i64>,
    /// The indexes of the table itself, those of constraints first.
    pub indexes: Vec<Index>,
    /// `fillfactor=70`, …
    pub options: Vec<String>,
}

/// An index of a leaf.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// The index's name.
    pub name: String,
    /// `PRIMARY KEY (id)`, `UNIQUE (a)`; `None` if no constraint needs it.
    pub constraint: Option<String>,
    /// What follows the name in CREATE INDEX.
    pub definition: String,
    /// `CREATE UNIQUE INDEX`.
    pub is_unique: bool,
    /// The index's tablespace, unless that is the database's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tablespace: Option<String>,
}

/// How far the copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaughtUp {
    /// Everything that was committed before this position is in the copy.
    pub applied: Lsn,
    /// Bytes of WAL on the source that were not looked at.
    pub behind: u64,
    /// Changes applied this time.
    pub changes: u64,
    /// Whether this round applied all changes that were committed when it began.
    pub is_all: bool,
}
