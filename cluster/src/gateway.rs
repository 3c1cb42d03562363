//! What nodes tell a gateway about its sessions. Each report is a ParameterStatus message with one of these names.

use serde::{Deserialize, Serialize};

use crate::TableId;

/// The setting with which a gateway logs in. The names of all reports begin with it.
pub const SETTING: &str = "shardman.gateway";
/// The [`Route`] of the statement that is being parsed or planned, as JSON.
pub const ROUTE: &str = "shardman.gateway.route";
/// The SQL that gives a new session the settings of this one. It is reported when it has changed.
pub const SETTINGS: &str = "shardman.gateway.settings";
/// The session has state that no other can be given, for the reason in the value. It stays with its client.
pub const PINNED: &str = "shardman.gateway.pinned";
/// The transaction has used what the value says, which only the first node may do for a gateway.
pub const CONFINED: &str = "shardman.gateway.confined";

/// Where a statement on managed tables runs best. It may run on any node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// What the statement may do.
    pub effects: Effects,
    /// The key of its rows, if it has one that a gateway can hash.
    pub key: Option<Key>,
}

/// What a statement may do, which decides whether a gateway may send it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effects {
    /// It only reads.
    None,
    /// It may write, in its transaction.
    Writes,
    /// It is a call of a procedure, which may commit.
    Commits,
}

/// Where a statement has the values of the distribution columns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// The colocation group.
    pub group: TableId,
    /// The value for each column, in order.
    pub columns: Vec<(KeyType, Source)>,
}

/// The types whose hashes a gateway computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyType {
    /// `smallint`, `integer` and `bigint`, which hash alike.
    Integer,
    /// `text` and `varchar`.
    Text,
    /// `uuid`.
    Uuid,
}

/// The place of a value in a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A parameter, from 0.
    Parameter(usize),
    /// The literal that begins at this byte of the text.
    Literal(usize),
}
