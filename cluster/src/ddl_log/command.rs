//! What can be proposed about the schema, and what comes of it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::entry::{DdlEntry, DdlPosition, DdlTail};
use super::token::TokenHolder;
use crate::ids::{NodeId, SequenceId, TokenId};
use crate::txn::Incarnation;

/// A proposal. Each may be repeated when its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DdlCommand {
    /// Requests the DDL lock without queuing, as found in logs of release 0.1.0. Answers [`DdlAnswer::Granted`], or
    /// `TokenHeld` or `IntentPending`.
    TakeToken {
        /// The node that asks.
        holder: TokenHolder,
    },
    /// Requests the DDL lock, and queues for it if it is held. Answers [`DdlAnswer::Granted`] or [`DdlAnswer::InLine`].
    StandInLine {
        /// The node that asks.
        holder: TokenHolder,
    },
    /// Withdraws a request for the DDL lock, whether it is still queued or has just been granted.
    LeaveLine {
        /// The node that asked.
        holder: TokenHolder,
    },
    /// The holder is still at work.
    RenewToken {
        /// The holder's fencing token.
        token: TokenId,
    },
    /// The holder's transaction is over; nothing will be appended any more.
    GiveUpToken {
        /// The holder's fencing token.
        token: TokenId,
        /// Sequence generations that the transaction began and that will never be used.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        void: Vec<SequenceId>,
    },
    /// A token was not renewed in time. Without effect if it has been since.
    ExpireToken {
        /// The fencing token.
        token: TokenId,
        /// The number of renewals at the last check.
        renewals: u64,
    },
    /// A server was started: what earlier incarnations of it held is void.
    #[serde(rename = "begin_life")]
    BeginIncarnation {
        /// The node concerned.
        node: NodeId,
        /// The server's current incarnation.
        #[serde(rename = "life")]
        incarnation: Incarnation,
    },
    /// What a transaction did. Answers [`DdlAnswer::Accepted`], the same again
    /// if it is repeated, or `TokenRevoked`.
    Append(DdlEntry),
    /// How the transaction of an intent ended.
    Settle {
        /// The fencing token of the intent.
        token: TokenId,
        /// The coordinator's node, or any other once that one is no member.
        by: NodeId,
        /// Whether the transaction is committed.
        is_committed: bool,
    },
    /// A member has brought all entries up to here into its database.
    NoteApplied {
        /// The reporting member.
        node: NodeId,
        /// The last entry applied.
        position: DdlPosition,
    },
}

/// The result of a [`DdlCommand`] that returns a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DdlAnswer {
    /// The DDL lock is granted.
    Granted {
        /// The fencing token.
        token: TokenId,
        /// What every node that takes part must have applied first.
        after: DdlTail,
    },
    /// The request is queued behind the earlier ones.
    InLine,
    /// The entry is in the log. A complete one is thereby committed.
    Accepted {
        /// The entry's position.
        position: DdlPosition,
    },
}

/// Why a [`DdlCommand`] had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DdlRefusal {
    /// Another transaction changes the schema.
    #[error("a transaction of node {} is changing the schema", holder.node)]
    TokenHeld {
        /// The holder of the DDL lock.
        holder: TokenHolder,
    },
    /// A transaction that did more than change the schema has not ended.
    #[error("a schema change of node {node} waits for the end of its transaction")]
    IntentPending {
        /// The coordinator's node.
        node: NodeId,
    },
    /// The DDL lock has been revoked.
    #[error("the right to change the schema was taken from the transaction")]
    TokenRevoked,
    /// A checksum does not fit.
    #[error("the schema change is damaged")]
    Damaged,
    /// The node may not settle this intent.
    #[error("node {node} does not decide about this schema change")]
    NotYours {
        /// The node that tried.
        node: NodeId,
    },
    /// The intent was already settled with the opposite outcome.
    #[error("the schema change has been settled otherwise")]
    SettledOtherwise,
    /// The servers are being upgraded.
    #[error("the schema cannot change while nodes run different major versions of PostgreSQL")]
    SeveralMajors {
        /// The major versions in use.
        majors: BTreeSet<u32>,
    },
    /// The node has not applied what was decided.
    #[error("node {node} has not applied all schema changes")]
    Behind {
        /// The node concerned.
        node: NodeId,
    },
}
