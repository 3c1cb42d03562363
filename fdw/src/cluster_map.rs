//! What the wrapper needs to know about the cluster: where a leaf is, how to reach its node, and how a session there
//! begins. Only plain values cross this interface. The extension implements it over the shard map.

use std::rc::Rc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use cluster::{Credential, NodeId, TableId};
use pg::Report;
use pgrx::pg_sys;

/// How a node is reached. `generation` changes with any of the rest, so that
/// connections of the former one are not used again.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The node.
    pub node: NodeId,
    /// The node's name in messages and EXPLAIN.
    pub name: String,
    /// Host name, address, or directory of a Unix socket.
    pub host: String,
    /// TCP port, or the number in the Unix socket's name.
    pub port: u16,
    /// Whether and how connections are encrypted.
    pub tls: tls::Options,
    /// Database.
    pub dbname: String,
    /// Role that logs in.
    pub user: String,
    /// The role's password, if it needs one, followed by those that the node may have during a password change.
    pub passwords: Vec<Credential>,
    /// Changes whenever another field does.
    pub generation: u64,
}

/// A participant of a two-phase commit.
#[derive(Clone, Debug)]
pub struct PreparedParticipant {
    /// `None` for a server that a user created by hand.
    pub node: Option<NodeId>,
    /// Node or server name.
    pub name: String,
    /// Identifier of the prepared transaction there.
    pub gid: String,
}

/// The partitions of a sharded table, which are alike in size and indexes.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    /// The table.
    pub table: u64,
    /// A partition that is on this node, if there is one.
    pub here: Option<pg_sys::Oid>,
}

/// A unique key of a sharded table that does not contain its distribution columns.
#[derive(Clone, Debug)]
pub struct UniqueKey {
    /// The key's columns in the table.
    pub columns: Vec<i16>,
    /// The sharded table that maps the key to each row's distribution columns. It is distributed by the key.
    pub kept_in: pg_sys::Oid,
    /// The function that looks up a distribution column, given `kept_in`, the column's position and the key's values.
    pub finder: pg_sys::Oid,
}

/// How a transaction that used other nodes has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// Committed by one other node alone.
    OnePhase,
    /// Committed in two phases.
    TwoPhase,
    /// Rolled back.
    Aborted,
}

/// What a user's function may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// No table.
    Nothing,
    /// Tables, by queries of its own. A function that changes settings counts as such, too.
    Tables,
    /// Anything: it may call other functions, also volatile ones.
    Unknown,
}

/// Implemented by the extension. Every method runs inside a transaction unless it says otherwise, and returns errors
/// instead of raising them.
pub trait ClusterMap: Sync {
    /// The node of a foreign table that is a leaf of a sharded table; `None`
    /// for a foreign table of a server that a user created.
    fn node_of_leaf(&self, relid: pg_sys::Oid) -> Result<Option<NodeId>, Report>;

    /// The family of a leaf of a sharded table; `None` for other foreign tables. Only estimates depend on it, so an
    /// error is left for the scan to report.
    fn family_of_leaf(&self, _relid: pg_sys::Oid) -> Option<Family> {
        None
    }

    /// The colocation group of a sharded table, by its parent; `None` for any other
    /// table.
    fn colocation_group(&self, _parent: pg_sys::Oid) -> Result<Option<TableId>, Report> {
        Ok(None)
    }

    /// The node for each remainder of a colocation group's greatest modulus.
    fn placement(&self, _group: TableId) -> Result<Rc<[NodeId]>, Report> {
        Ok(Rc::from([]))
    }

    /// A command with which a node waits until it could lock these tables of a statement, if it has to.
    fn wait_for_tables(
        &self,
        _node: NodeId,
        _tables: &[(pg_sys::Oid, pg_sys::LOCKMODE)],
    ) -> Result<Option<String>, Report> {
        Ok(None)
    }

    /// The unique keys by which the statement that is being planned may look for rows of a sharded
    /// table.
    fn unique_keys(&self, _parent: pg_sys::Oid) -> Result<Vec<UniqueKey>, Report> {
        Ok(Vec::new())
    }

    /// Whether the running INSERT looks up rows that it has inserted, so that rows must not be batched.
    fn looks_at_inserted_rows(&self) -> bool {
        false
    }

    /// Records the start of a nested part of the running statement, which the executor hooks do not see.
    ///
    /// # Safety
    /// `part` is valid and its executor started.
    #[allow(unsafe_code)]
    unsafe fn note_started(&self, _part: *mut pg_sys::QueryDesc) -> Result<(), Report> {
        Ok(())
    }

    /// Looks at a query that the running statement is about to run before its own plan.
    ///
    /// # Safety
    /// `source` is valid and its executor started.
    #[allow(unsafe_code)]
    unsafe fn check_source(&self, _source: *mut pg_sys::QueryDesc) -> Result<(), Report> {
        Ok(())
    }

    /// Whether a sharded table has a [`ClusterMap::range_column`]. Raises errors as a catalogue lookup does.
    fn has_ranges(&self, parent: pg_sys::Oid) -> bool;

    /// The column by which the partitions of a sharded table are divided into ranges, if they are.
    fn range_column(&self, _parent: pg_sys::Oid) -> Result<Option<String>, Report> {
        Ok(None)
    }

    /// Whether two rows of a partition with ranges are in the same range, judging by their remote ctids.
    fn are_in_one_range(&self, _rows: [pg_sys::ItemPointerData; 2]) -> bool {
        true
    }

    /// Whether a table has the same rows on every node, for the statement that is being planned.
    fn is_replicated(&self, _relid: pg_sys::Oid) -> Result<bool, Report> {
        Ok(false)
    }

    /// Whether statements may read replicas on this node.
    fn reads_replicas(&self) -> bool {
        false
    }

    /// Replicas on this node in place of remote partitions of one partition, if they have everything that was committed
    /// there before this call. `sees` tells whether the statement sees what a transaction of this node has done.
    fn replicas(
        &self,
        _leaves: &[pg_sys::Oid],
        _sees: &dyn Fn(u64) -> bool,
    ) -> Option<Rc<[pg_sys::Oid]>> {
        None
    }

    /// Whether a user's function may read tables, as far as its definition tells.
    fn reading_of(&self, _function: pg_sys::Oid) -> Reading {
        Reading::Unknown
    }

    /// Whether a user-made function, operator or type is the same on every node, and reads nothing
    /// but its arguments. May ask the other nodes.
    fn is_agreed_on(&self, _class: pg_sys::Oid, _object: pg_sys::Oid) -> bool {
        false
    }

    /// Whether even the triggers that only look at their row fire on the coordinator.
    fn coordinator_fires_all_triggers(&self) -> bool {
        false
    }

    /// The number of the running statement, if a node that gets a request now is to postpone the triggers of foreign keys
    /// until that statement ends.
    fn postponing_statement(&self, _node: NodeId) -> Option<u32> {
        None
    }

    /// How to reach a node.
    fn endpoint(&self, node: NodeId) -> Result<Endpoint, Report>;

    /// How to reach a node that keeps rows for this node. Unlike `endpoint`, this also works in a node session.
    fn supplier(&self, node: NodeId) -> Result<Endpoint, Report> {
        self.endpoint(node)
    }

    /// The latest credentials with which nodes log in to each other.
    fn latest_credentials(&self) -> Result<Vec<Credential>, Report>;

    /// This node, if it is in a cluster.
    fn local_node(&self) -> Result<Option<NodeId>, Report>;

    /// How long a node's host may be silent before its sessions are closed; `None` for the default timeout of all
    /// servers.
    fn longest_silence(&self) -> Option<Duration> {
        None
    }

    /// Query that a fresh connection runs first, pipelined before its first
    /// statement; its one row goes to [`ClusterMap::check_handshake`].
    fn handshake(&self, node: NodeId) -> Result<Option<String>, Report>;

    /// The first command for a session that was taken over from another backend of this server.
    fn greeting(&self) -> Result<String, Report>;

    /// Refuses a server that is not the node it should be. `row` is the answer
    /// to the handshake query.
    fn check_handshake(&self, _node: NodeId, _row: &[Option<String>]) -> Result<(), Report> {
        Ok(())
    }

    /// Records that this transaction uses a node. Called for each statement.
    fn note_use(&self, _node: NodeId) {}

    /// Whether the transaction has changed the schema without a node, which counts as unreachable from then on.
    fn lacks_schema_change(&self, _node: NodeId) -> bool {
        false
    }

    /// The `generation` of [`ClusterMap::endpoint`], asked for each statement.
    fn generation(&self, node: NodeId) -> Result<u64, Report> {
        self.endpoint(node).map(|endpoint| endpoint.generation)
    }

    /// Refuses to begin a transaction on a node if the isolation level of the
    /// local one could not be kept. `others` counts the nodes that take part
    /// already.
    fn check_isolation(&self, _node: NodeId, _others: &dyn Fn() -> usize) -> Result<(), Report> {
        Ok(())
    }

    /// Keeps replicas of a node's partitions from being promoted until the transaction has ended. May wait for a
    /// promotion, and raise as a lock request does.
    fn hold_off_promotion(&self, _node: NodeId) {}

    /// Asks recovery to finish a participant that is still prepared although the local transaction has committed.
    /// Returns whether that happened in time: by the deadline, or sooner where a failover needs the transaction's locks.
    /// The participant was prepared by `_prepared_by`. Called in COMMIT: must not raise.
    fn leave_to_recovery(&self, _prepared_by: Instant, _deadline: Instant) -> bool {
        false
    }

    /// The identifier of part `n` of the local transaction `xid`, which has
    /// these participants; `None` for a server that a user created by hand.
    fn gid(&self, xid: u64, n: u32, participants: &[Option<NodeId>]) -> Result<String, Report>;

    /// Whether a transaction that is being rolled back may roll its prepared
    /// parts back too. If not, another process finishes them. Called in ABORT:
    /// must not raise.
    fn may_roll_back_prepared(&self) -> bool {
        true
    }

    /// Records how a transaction has ended. Called in COMMIT and ABORT: must not raise.
    fn note_end(&self, _how: Ended) {}

    /// Writes the decision rows, on which recovery relies, into the local transaction before the first PREPARE is sent.
    fn record_decision(&self, _participants: &[PreparedParticipant]) -> Result<(), Report> {
        Ok(())
    }
}

static MAP: OnceLock<&'static dyn ClusterMap> = OnceLock::new();

/// Registers the cluster map when the library is loaded. Later calls are ignored.
pub fn register(map: &'static dyn ClusterMap) {
    let _ = MAP.set(map);
}

pub(crate) fn note_end(how: Ended) {
    if let Some(map) = map() {
        map.note_end(how);
    }
}

pub(crate) fn map() -> Option<&'static dyn ClusterMap> {
    MAP.get().copied()
}

/// This node, if it is in a cluster.
pub(crate) fn local_node() -> Result<Option<NodeId>, Report> {
    map().map_or(Ok(None), |map| map.local_node())
}
