//! What can be proposed about row logs, and what comes of it.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Bytes, RowEntry, RowLogId, RowLogPosition};
use crate::ids::TokenId;
use crate::txn::TransactionName;
use crate::{NodeId, TableId};

/// A proposal. Each may be repeated when its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowLogCommand {
    /// Makes a log. Answers [`RowLogAnswer::Added`].
    Add {
        /// The log's name, which must be unique.
        name: String,
    },
    /// Ends a log. The proposer has checked that no table uses it.
    Remove {
        /// The row log.
        log: RowLogId,
    },
    /// A piece of what a transaction did, for the entry that will follow. They come
    /// one after the other.
    Bring {
        /// The transaction.
        transaction: TransactionName,
        /// The row log.
        log: RowLogId,
        /// The piece's number, from 0.
        number: u32,
        /// Changes of rows.
        changes: Bytes,
    },
    /// What a transaction did. Answers [`RowLogAnswer::Accepted`], the same again
    /// if it is repeated.
    Append(RowEntry),
    /// How the transaction of an intent ended.
    Settle {
        /// The transaction.
        transaction: TransactionName,
        /// The coordinator's node, or any other once that one is no member.
        by: NodeId,
        /// Whether the transaction is committed.
        is_committed: bool,
    },
    /// A member has brought all entries up to here into its database, for good.
    NoteApplied {
        /// The reporting member.
        node: NodeId,
        /// The last entry applied of each log.
        positions: Vec<(RowLogId, RowLogPosition)>,
    },
    /// A member cannot apply a log, or can again.
    #[serde(rename = "note_trouble")]
    NoteError {
        /// The reporting member.
        node: NodeId,
        /// The row log.
        log: RowLogId,
        /// The error; `None` once the member applies the log again.
        message: Option<String>,
    },
    /// A member has rebuilt its copies of a log's tables, after its failover has aborted intents that it may have committed.
    NoteRebuilt {
        /// The reporting member.
        node: NodeId,
        /// The row log.
        log: RowLogId,
        /// The last of those intents.
        overruled: RowLogPosition,
    },
    /// A schema change is about to change a table: nothing about it is accepted until that is over, and afterwards only
    /// what was done to the table as it is then. Answers [`RowLogAnswer::Fenced`].
    Fence {
        /// The log of the table.
        log: RowLogId,
        /// The table.
        table: TableId,
        /// The fencing token of the schema change.
        token: TokenId,
    },
}

impl RowLogCommand {
    /// The size of the row images in it.
    pub fn size(&self) -> usize {
        match self {
            RowLogCommand::Append(entry) => entry.size(),
            RowLogCommand::Bring { changes, .. } => changes.0.len(),
            _ => 0,
        }
    }
}

/// The result of a [`RowLogCommand`] that returns a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowLogAnswer {
    /// The log exists.
    Added {
        /// The log's id.
        log: RowLogId,
    },
    /// The entry is in the logs. A complete one is thereby committed.
    Accepted {
        /// The entry's position in each log.
        positions: Vec<(RowLogId, RowLogPosition)>,
    },
    /// No more changes of the table are accepted.
    Fenced {
        /// The last entry that may be about it.
        tail: RowLogPosition,
    },
}

/// Why a [`RowLogCommand`] had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowLogRefusal {
    /// A log has this name.
    #[error("log \"{name}\" already exists")]
    NameTaken {
        /// The name.
        name: String,
    },
    /// The cluster has the maximum number of logs.
    #[error("there are too many logs")]
    TooMany,
    /// No such log.
    #[error("the log does not exist")]
    UnknownLog {
        /// The row log.
        log: RowLogId,
    },
    /// A conflicting transaction was accepted first.
    #[error("table {table} was changed by entry {position} of log \"{log}\"")]
    Conflict {
        /// The log's name.
        log: String,
        /// The table.
        table: TableId,
        /// The entry that changed it, after the transaction had looked.
        position: RowLogPosition,
    },
    /// The transaction read at a position that is too old to be certified.
    #[error("the transaction looked at log \"{log}\" too long ago")]
    TooOld {
        /// The log's name.
        log: String,
    },
    /// The table is being changed, or has been.
    #[error("the definition of table {table} was changed")]
    SchemaChanged {
        /// The table.
        table: TableId,
    },
    /// Pieces of the entry had to make room for those of other transactions.
    #[error("too many large transactions were committed at the same time")]
    PiecesLost,
    /// Larger than [`super::MAX_ENTRY_BYTES`].
    #[error("the changes of the transaction are too large for a log entry")]
    TooLarge,
    /// The node may not settle this intent.
    #[error("node {node} does not decide about this entry")]
    NotYours {
        /// The node that tried.
        node: NodeId,
    },
    /// The outcome of the node's transactions is recorded, so it can commit no further one until it has returned.
    #[error("node {node} has failed over")]
    FailedOver {
        /// The transaction's coordinator.
        node: NodeId,
    },
    /// The intent was already settled with the opposite outcome.
    #[error("the entry has been settled otherwise")]
    SettledOtherwise,
    /// The DDL lock has been revoked.
    #[error("the right to change the schema was taken from the transaction")]
    TokenRevoked,
}
