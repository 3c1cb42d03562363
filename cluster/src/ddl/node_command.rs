//! What a coordinator tells another node inside the user's transaction.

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
        /// What was decided before.
        after: DdlTail,
        /// Whether the client's transaction is this one statement, which has locked nothing yet.
        #[serde(default)]
        is_alone: bool,
    },
    /// Take part in a transaction that changes the schema, once everything up to
    /// `after` has been applied.
    BeginDdl {
        /// Whose.
        token: TokenId,
        /// What was decided before.
        after: DdlTail,
        /// See [`crate::metadata::DdlEntry::now`].
        now: i64,
    },
    /// `now()` is this until the transaction ends.
    PinTime {
        /// See [`crate::metadata::DdlEntry::now`].
        now: i64,
    },
    /// The schema that this node has been given is that after `position`.
    NoteDdlPosition {
        /// The last entry that is part of it.
        position: DdlPosition,
    },
    /// Table ids up to this one have been given.
    NoteTableId {
        /// The last one.
        last: TableId,
    },
    /// Make what the next command needs and the node lacks.
    Provide {
        /// In an order in which they can be made.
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
        /// Of the table.
        schema: String,
        /// The table.
        table: String,
        /// Whether it is a unique index.
        is_unique: bool,
        /// Complete and qualified.
        statement: String,
    },
    /// Run `DROP` of sharded tables or of their indexes.
    Drop {
        /// The sharded tables that it removes.
        tables: Vec<TableId>,
        /// Complete and qualified.
        statement: String,
    },
    /// Give a sharded table that was just filled what hangs on it.
    Attach(TableDefinition),
    /// Make a managed sequence and register it.
    CreateSequence(SequenceDefinition),
    /// A table's columns have these sequences: name and register them so.
    AlignSequences {
        /// The table.
        table: TableId,
        /// All of them.
        sequences: Vec<SequenceDefinition>,
    },
    /// Keep others off a sharded table's parent until the transaction ends.
    LockTable {
        /// Which.
        table: TableId,
        /// Whom.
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
    /// Have nobody draw from a sequence until the transaction ends.
    LockSequence {
        /// Its present life.
        sequence: SequenceId,
    },
    /// A sequence begins anew.
    #[serde(rename = "begin_sequence_anew")]
    RestartSequence {
        /// Its life until now.
        sequence: SequenceId,
        /// From now on.
        new: SequenceId,
        /// Its first value.
        first: i64,
        /// Values that a node takes at a time.
        block_size: u32,
    },
    /// Add foreign keys to a sharded table that has its leaves.
    AddForeignKeys {
        /// The referencing table.
        table: TableId,
        /// Those that it has already are left alone.
        foreign_keys: Vec<ForeignKeyDefinition>,
    },
    /// Drop foreign keys of a sharded table.
    DropForeignKeys {
        /// The referencing table.
        table: TableId,
        /// The constraints.
        names: Vec<String>,
    },
    /// Change the storage parameters of a sharded table's real leaves.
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
        /// What becomes of it.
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
    /// A table with a log is about to change: apply what the log has about it,
    /// and note that from here on its rows are of another shape.
    ReachRowLog {
        /// The log.
        log: RowLogId,
        /// The table.
        table: TableId,
        /// The last entry that may be about it.
        position: RowLogPosition,
        /// From now on.
        shape: TokenId,
    },
    /// Part of moving a partition.
    Move(MoveCommand),
    /// Make a partition anew, empty, that was lost with its node.
    RecreatePartition(Relocation),
    /// Have a partition, of a node that is down, go on from its replica.
    PromoteReplica(Relocation),
    /// Drop replicas of a colocation group's partitions.
    DropReplicas(DroppedReplicas),
    /// Give the replicas of a table its present indexes.
    AlignReplicas {
        /// The sharded table.
        table: TableId,
    },
    /// Keep so many replicas of each partition from now on.
    WantReplicas {
        /// The colocation group.
        group: TableId,
        /// How many.
        count: u16,
    },
}

/// What becomes of a range in every partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubpartChange {
    /// There is one more, empty.
    Create(Subpart),
    /// Its tables are part of the sharded one again.
    Attach(Subpart),
    /// Its tables go on by themselves.
    Detach {
        /// Its number.
        number: u32,
    },
    /// It goes with its rows.
    Drop {
        /// Its number.
        number: u32,
    },
    /// Ranges come and go by this rule from now on; by none if there is none.
    Retain(Option<Retention>),
}

/// Which replicas go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedReplicas {
    /// The colocation group.
    pub group: TableId,
    /// Of this partition; of all of them if none.
    pub partition: Option<PartitionNumber>,
    /// On this node; on all of them if none.
    pub node: Option<NodeId>,
}

/// PostgreSQL's lock of this name, of those that keep writers off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableLock {
    /// As CREATE INDEX takes it.
    Share,
    /// As CREATE TRIGGER takes it.
    ShareRowExclusive,
    /// Readers, too.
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
    /// Whether it belongs into the metadata log: it changes the schema and
    /// means the same whenever it runs.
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

    /// Whether it can fail because of rows, or destroys some: then no node may
    /// be left to do it later.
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
