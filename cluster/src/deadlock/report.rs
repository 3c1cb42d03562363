//! One node's report of its lock waits.

use serde::Deserialize;

use crate::NodeId;

/// One node's processes and lock waits, read at about one time.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NodeReport {
    /// The node concerned.
    pub node: NodeId,
    /// The node's backends that are in a transaction.
    pub processes: Vec<Process>,
    /// The lock requests that wait there.
    pub waits: Vec<Wait>,
}

/// A backend.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Process {
    /// Process id.
    pub pid: i32,
    /// Local transaction id.
    pub transaction: u32,
    /// When its transaction began, in microseconds; 0 if that is not known.
    pub started: i64,
    /// When the backend itself was started, in microseconds.
    pub backend_started: i64,
    /// The backend's transaction id, if it has one: the low 32 bits.
    pub xid: Option<u32>,
    /// The nodes that its transaction has used, see [`residue`].
    pub coordinates: Vec<u32>,
    /// The backend that this session serves, if another node opened it.
    pub serves: Option<Coordinator>,
    /// Since when it has been waiting for the DDL lock, in microseconds; 0 if it has it.
    #[serde(default)]
    pub schema_since: Option<i64>,
}

/// The backend that opened a session on another node, for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Coordinator {
    /// The backend's node.
    pub node: NodeId,
    /// The backend's process id.
    pub pid: i32,
    /// When it was started, in microseconds: tells it from later processes of
    /// that id.
    pub started: i64,
}

/// A node's index in a set that has room for only 256. A rare collision only causes a closer check.
pub fn residue(node: NodeId) -> u32 {
    node.0 % 256
}

/// A lock request that waits.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Wait {
    /// The process that waits; of a parallel query, the leader.
    pub pid: i32,
    /// When it began to wait, in microseconds by that node's clock.
    pub since: i64,
    /// The mode asked for, like `ShareLock`.
    pub mode: String,
    /// What is to be locked, in words, like `transaction 745`.
    pub object: String,
    /// The table that the lock concerns, if any.
    pub relation: Option<String>,
    /// Processes that hold it up: holders, and those ahead in the queue.
    pub blockers: Vec<i32>,
    /// Prepared transactions that hold it up, by gid.
    pub prepared: Vec<String>,
}
