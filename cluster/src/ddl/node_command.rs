//! The commands that a coordinator sends to another node inside the user's transaction.

use serde::{Deserialize, Serialize};

use super::{CarriedStatement, NeededObject};
use crate::ddl_log::{DdlPosition, DdlTail};
use crate::ids::TokenId;
use crate::rebalance::{MoveCommand, Relocation};
use crate::row_log::{RowLogId, RowLogPosition};
use crate::sharding::{
    ForeignKeyDefinition, Retention, SequenceDefinition, Subpart, TableDefinition,
};
use crate::{NodeId, PartitionNumber, SequenceId, TableId};

/// One step of managed DDL, carried by a node session as JSON. Names are
/// qualified and spelled out: nothing depends on the receiver's search_path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "command")]
pub enum NodeCommand {
    /// Apply what was decided about the schema up to `after`: a change begins.
    ReachDdl {
        /// The last schema change decided before this one.
        after: DdlTail,
        /// Whether the client's transaction is this one statement, which has locked nothing yet.
        #[serde(default)]
        is_alone: bool,
    },
    /// Take part in a transaction that changes the schema, once everything up to
    /// `after` has been applied.
    BeginDdl {
        /// The transaction's fencing token.
        token: TokenId,
        /// The last schema change decided before this one.
        after: DdlTail,
        /// See [`crate::ddl_log::DdlEntry::now`].
        now: i64,
    },
    /// `now()` is this until the transaction ends.
    PinTime {
        /// See [`crate::ddl_log::DdlEntry::now`].
        now: i64,
    },
    /// The schema that this node has been given is that after `position`.
    NoteDdlPosition {
        /// The last entry that is part of it.
        position: DdlPosition,
    },
    /// Table ids up to this one have been given.
    NoteTableId {
        /// The highest id assigned.
        last: TableId,
    },
    /// Make what the next command needs and the node lacks.
    Provide {
        /// The objects, in dependency order.
        objects: Vec<NeededObject>,
        /// It is too late to refuse: the log has decided, and what the node has of its own
        /// under a name makes room.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_decided: bool,
    },
    /// Make a sharded table and register it.
    CreateTable(TableDefinition),
    /// Run `CREATE INDEX` on a sharded table.
    CreateIndex {
        /// The table's schema.
        schema: String,
        /// The table.
        table: String,
        /// Whether the index is a unique index.
        is_unique: bool,
        /// The complete statement, with qualified names.
        statement: String,
    },
    /// Run `DROP` of sharded tables or of their indexes.
    Drop {
        /// The sharded tables that it removes.
        tables: Vec<TableId>,
        /// The complete statement, with qualified names.
        statement: String,
    },
    /// Run the attachments (triggers, policies, grants, …) of a sharded table that was just filled.
    Attach(TableDefinition),
    /// Make a managed sequence and register it.
    CreateSequence(SequenceDefinition),
    /// A table's columns have these sequences: name and register them so.
    AlignSequences {
        /// The table.
        table: TableId,
        /// All sequences of the table.
        sequences: Vec<SequenceDefinition>,
    },
    /// Lock a sharded table's parent until the transaction ends.
    LockTable {
        /// The table.
        table: TableId,
        /// The lock mode.
        lock: TableLock,
        /// For how many milliseconds to wait for transactions that use it; 0 for as long as it takes.
        #[serde(default)]
        within: u32,
    },
    /// Wait for those that have locked the tables of a statement, whose snapshot is taken next.
    WaitForTables {
        /// What the statement has locked on its own node.
        locks: Vec<StatementLock>,
    },
    /// Block the use of a sequence until the transaction ends.
    LockSequence {
        /// The sequence's current generation.
        sequence: SequenceId,
    },
    /// Restart a sequence as a new generation.
    #[serde(rename = "begin_sequence_anew")]
    RestartSequence {
        /// The sequence's current generation.
        sequence: SequenceId,
        /// The new generation.
        new: SequenceId,
        /// The sequence's first value.
        first: i64,
        /// Values that a node takes at a time.
        block_size: u32,
    },
    /// Add foreign keys to a sharded table that has its leaves.
    AddForeignKeys {
        /// The referencing table.
        table: TableId,
        /// The keys to add. Those that the table already has are skipped.
        foreign_keys: Vec<ForeignKeyDefinition>,
    },
    /// Drop foreign keys of a sharded table.
    DropForeignKeys {
        /// The referencing table.
        table: TableId,
        /// The constraints.
        names: Vec<String>,
    },
    /// Change the storage parameters of a sharded table's local partitions.
    SetStorage {
        /// The table.
        table: TableId,
        /// `"fillfactor" = '70'`, ….
        set: Vec<String>,
        /// Names, quoted.
        reset: Vec<String>,
    },
    /// Change a range below each partition of a sharded table.
    ChangeSubpart {
        /// The table.
        table: TableId,
        /// The change of the range.
        change: SubpartChange,
    },
    /// Run `SET CONSTRAINTS` for leaves.
    SetConstraints {
        /// Names of constraints; `None` for ALL.
        names: Option<Vec<String>>,
        /// DEFERRED or IMMEDIATE.
        is_deferred: bool,
    },
    /// Run a user's statement that is part of managed DDL.
    Carry(CarriedStatement),
    /// Run whatever a user has broadcast.
    Run {
        /// One or more statements.
        statement: String,
        /// Settings that change what the text means, by name.
        settings: Vec<(String, String)>,
        /// Not every node runs the text.
        #[serde(default)]
        is_partial: bool,
    },
    /// A table with a log is about to change: apply what the log has about it, and record that from here on its rows
    /// are of another shape.
    ReachRowLog {
        /// The log.
        log: RowLogId,
        /// The table.
        table: TableId,
        /// The last entry that may be about it.
        position: RowLogPosition,
        /// The table's new shape.
        shape: TokenId,
    },
    /// Part of moving a partition.
    Move(MoveCommand),
    /// Recreate, empty, a partition that was lost with its node.
    RecreatePartition(Relocation),
    /// Promote the replica of a partition whose node is down.
    PromoteReplica(Relocation),
    /// Drop replicas of a colocation group's partitions.
    DropReplicas(DroppedReplicas),
    /// Give the replicas of a table its present indexes.
    AlignReplicas {
        /// The sharded table.
        table: TableId,
    },
    /// Drop the tables of a table's replicas and stop publishing it. They are copied before the transaction commits.
    SetReplicasAside {
        /// The sharded table.
        table: TableId,
    },
    /// Set the number of replicas wanted for each partition of a group.
    WantReplicas {
        /// The colocation group.
        group: TableId,
        /// The number of replicas.
        count: u16,
    },
}

/// What becomes of a range in every partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubpartChange {
    /// Create an empty range.
    Create(Subpart),
    /// Attach the tables of a range to the sharded table again.
    Attach(Subpart),
    /// Detach the tables of a range.
    Detach {
        /// The range's number.
        number: u32,
    },
    /// Drop a range with its rows.
    Drop {
        /// The range's number.
        number: u32,
    },
    /// Set or remove the rule by which ranges are created and dropped automatically.
    Retain(Option<Retention>),
}

/// The replicas to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedReplicas {
    /// The colocation group.
    pub group: TableId,
    /// The partition; `None` for all.
    pub partition: Option<PartitionNumber>,
    /// The replica node; `None` for all.
    pub node: Option<NodeId>,
}

/// The lock modes of PostgreSQL that block writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableLock {
    /// The mode that CREATE INDEX takes.
    Share,
    /// The mode that CREATE TRIGGER takes.
    ShareRowExclusive,
    /// The mode that also blocks row locks. Nodes before log version 3 cannot read it.
    Exclusive,
    /// The mode that also blocks readers.
    AccessExclusive,
}

/// The lock of a query on a sharded or replicated table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatementLock {
    /// The table.
    pub table: TableId,
    /// PostgreSQL's number of the lock mode.
    pub mode: i32,
    /// Whether the receiver holds the lock until the transaction ends.
    pub is_kept: bool,
}

impl NodeCommand {
    /// Whether the command belongs into the metadata log: it changes the schema and means the same whenever it runs.
    pub fn is_schema_change(&self) -> bool {
        match self {
            NodeCommand::ReachDdl { .. }
            | NodeCommand::BeginDdl { .. }
            | NodeCommand::PinTime { .. }
            | NodeCommand::NoteDdlPosition { .. }
            | NodeCommand::NoteTableId { .. }
            | NodeCommand::LockSequence { .. }
            | NodeCommand::LockTable { .. }
            | NodeCommand::WaitForTables { .. }
            | NodeCommand::Move(_)
            | NodeCommand::SetConstraints { .. }
            | NodeCommand::Run { .. } => false,
            NodeCommand::Carry(carried) => carried.is_schema_change,
            _ => true,
        }
    }

    /// Whether the command can fail because of rows, or destroys some: then no node may be left to do it later.
    pub fn needs_every_node(&self) -> bool {
        match self {
            NodeCommand::Provide { .. }
            | NodeCommand::CreateTable(_)
            | NodeCommand::CreateSequence(_)
            | NodeCommand::AlignSequences { .. }
            | NodeCommand::ReachRowLog { .. }
            | NodeCommand::PromoteReplica(_)
            | NodeCommand::DropReplicas(_)
            | NodeCommand::AlignReplicas { .. }
            | NodeCommand::SetReplicasAside { .. }
            | NodeCommand::WantReplicas { .. }
            | NodeCommand::SetStorage { .. } => false,
            NodeCommand::ChangeSubpart { change, .. } => {
                !matches!(change, SubpartChange::Create(_) | SubpartChange::Retain(_))
            }

            NodeCommand::Carry(carried) => carried.needs_every_node,
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_read_back_from_json() {
        let statement = "DROP TABLE \"s\".\"t\" RESTRICT".into();
        let command = NodeCommand::Drop { tables: vec![TableId(4)], statement };
        let json = serde_json::to_string(&command).unwrap();
        assert_eq!(
            json,
            r#"{"command":"drop","tables":[4],"statement":"DROP TABLE \"s\".\"t\" RESTRICT"}"#
        );
        assert_eq!(serde_json::from_str::<NodeCommand>(&json).unwrap(), command);
    }
}
