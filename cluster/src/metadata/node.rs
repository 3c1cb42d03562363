//! A member as the metadata log knows it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{NodeId, SystemIdentifier};

/// The membership state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Admitted to the log, not yet holding the schema: it serves nothing.
    Joining,
    /// A full member.
    Active,
    /// A member that a majority cannot reach, or that is back and has not yet
    /// applied what was decided meanwhile: it serves nothing.
    Down,
    /// Votes in the log, and holds no schema and no rows: it serves nothing.
    Witness,
}

impl NodeState {
    /// Whether such a member has the schema, up or down.
    pub fn holds_schema(self) -> bool {
        matches!(self, NodeState::Active | NodeState::Down)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl NodeState {
    /// The name that `shardman.nodes.state` shows.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeState::Joining => "joining",
            NodeState::Active => "active",
            NodeState::Down => "down",
            NodeState::Witness => "witness",
        }
    }
}

/// One row of `shardman.nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The id that the log assigned.
    pub id: NodeId,
    /// A name that is unique in the cluster; shown in messages and EXPLAIN.
    pub name: String,
    /// libpq keywords `host`, `port` and `dbname` only: no user, no secret.
    pub connstr: String,
    /// The system identifier of the data directory that joined.
    pub system_identifier: SystemIdentifier,
    /// The membership state of a node.
    pub state: NodeState,
}
