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
        /// Its name, not that of another log.
        name: String,
    },
    /// Ends a log. Whoever proposes it has seen that no table uses it.
    Remove {
        /// Which.
        log: RowLogId,
    },
    /// A piece of what a transaction did, for the entry that will follow. They come
    /// one after the other.
    Bring {
        /// Whose.
        transaction: TransactionName,
        /// For which log.
        log: RowLogId,
        /// From 0 on.
        number: u32,
        /// Changes of rows.
        changes: Bytes,
    },
    /// What a transaction did. Answers [`RowLogAnswer::Accepted`], the same again
    /// if it is repeated.
    Append(RowEntry),
    /// How the transaction of an intent ended.
    Settle {
        /// Whose.
        transaction: TransactionName,
        /// The coordinator's node, or any other once that one is no member.
        by: NodeId,
        /// Whether it is committed.
        is_committed: bool,
    },
    /// A member has brought all entries up to here into its database, for good.
    NoteApplied {
        /// Which member.
        node: NodeId,
        /// By log.
        positions: Vec<(RowLogId, RowLogPosition)>,
    },
    /// A member cannot apply a log, or can again.
    #[serde(rename = "note_trouble")]
    NoteError {
        /// Which member.
        node: NodeId,
        /// Which log.
        log: RowLogId,
        /// Why; none if it can.
        message: Option<String>,
    },
    /// A change of the schema is about to change a table: nothing about it is
    /// accepted until that is over, and afterwards only what was done to the
    /// table as it is then. Answers [`RowLogAnswer::Fenced`].
    Fence {
        /// The log of the table.
        log: RowLogId,
        /// The table.
        table: TableId,
        /// The right to change the schema under which it happens.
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

/// What applying one answered, besides "done".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowLogAnswer {
    /// The log exists.
    Added {
        /// Its id.
        log: RowLogId,
    },
    /// The entry is in the logs. A complete one is thereby committed.
    Accepted {
        /// Where, by log.
        positions: Vec<(RowLogId, RowLogPosition)>,
    },
    /// Nothing more comes about the table.
    Fenced {
        /// The last entry that may be about it.
        tail: RowLogPosition,
    },
}

/// Why nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowLogRefusal {
    /// A log has this name.
    #[error("log \"{name}\" already exists")]
    NameTaken {
        /// The name.
        name: String,
    },
    /// More than the cluster can have.
    #[error("there are too many logs")]
    TooMany,
    /// No such log.
    #[error("the log does not exist")]
    UnknownLog {
        /// Which.
        log: RowLogId,
    },
    /// Somebody was faster.
    #[error("table {table} was changed by entry {position} of log \"{log}\"")]
    Conflict {
        /// The log's name.
        log: String,
        /// The table.
        table: TableId,
        /// The entry that changed it, after the transaction had looked.
        position: RowLogPosition,
    },
    /// What the transaction looked at is so long ago that nobody knows any more.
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
    /// This node is not the one that may say so.
    #[error("node {node} does not decide about this entry")]
    NotYours {
        /// Who tried.
        node: NodeId,
    },
    /// Settled before, the other way.
    #[error("the entry has been settled otherwise")]
    SettledOtherwise,
    /// The right to change the schema is not in force.
    #[error("the right to change the schema was taken from the transaction")]
    TokenRevoked,
}
