//! VACUUM and its like on their way to another node.

use serde::{Deserialize, Serialize};

use super::Subject;

/// A statement that cannot be part of a transaction of several nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The role that runs the statement.
    pub user: String,
    /// VACUUM, ANALYZE, CLUSTER or REINDEX, of sharded tables by their names; or a
    /// CONCURRENTLY form, of others.
    pub statement: String,
    /// Whether ANALYZE is for the tables, partitions of other nodes included,
    /// rather than for the node's own partitions.
    pub is_whole: bool,
    /// What the statement is about besides managed tables.
    #[serde(default)]
    pub subject: Subject,
}
