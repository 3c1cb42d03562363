//! What a server has: a WAL, tables, prepared transactions and sessions.
//!
//! The facts about PostgreSQL that matter here:
//! - A commit is on disk before followers have it, and visible after that. A crash or a termination cuts the wait short.
//! - A prepared transaction is listed before followers have it, and until they have its end.
//! - A prepared transaction keeps its locks, also across a crash.
//! - Transaction ids that have not reached the disk are given again after a crash.

use std::collections::{BTreeMap, BTreeSet};

use cluster::NodeId;
use cluster::recovery::Decision;
use cluster::txn::{Gid, Incarnation, TransactionName};

use crate::executor::Time;

/// A position in a WAL: the number of records before it.
pub type Position = usize;
pub type Partition = usize;
/// Names a client's transaction, and the row that it writes into each of its partitions.
pub type Row = usize;

/// What a transaction has written on one node.
#[derive(Clone, Default)]
pub struct Writes {
    pub row: Row,
    pub partitions: Vec<Partition>,
}

#[derive(Clone)]
pub enum Record {
    Commit(Writes, Option<Decision>),
    Prepare(Gid, Writes),
    Finish(Gid, bool),
    DeleteDecisions(Vec<TransactionName>),
}

/// What is visible on a server, or in the replicas of one.
#[derive(Clone, Default)]
pub struct Tables {
    pub rows: BTreeMap<Partition, BTreeSet<Row>>,
    pub decisions: BTreeMap<TransactionName, Decision>,
    pub prepared: BTreeMap<Gid, (Writes, Time)>,
}

impl Tables {
    pub fn apply(&mut self, record: Record, now: Time) {
        match record {
            Record::Commit(writes, decision) => {
                for partition in writes.partitions {
                    self.rows.entry(partition).and_modify(|rows| rows.extend([writes.row]));
                }
                self.decisions.extend(decision.map(|it| (it.transaction, it)));
            }
            Record::Prepare(gid, writes) => drop(self.prepared.insert(gid, (writes, now))),
            Record::Finish(gid, commits) => {
                if let Some((writes, _)) = self.prepared.remove(&gid).filter(|_| commits) {
                    self.apply(Record::Commit(writes, Some(decision(&gid, true))), now);
                }
            }
            Record::DeleteDecisions(names) => self.decisions.retain(|it, _| !names.contains(it)),
        }
    }

    pub fn is_prepared(&self, transaction: TransactionName) -> bool {
        self.prepared.keys().any(|gid| gid.transaction == transaction)
    }
}

pub fn decision(gid: &Gid, is_commit: bool) -> Decision {
    Decision { transaction: gid.transaction, participants: gid.participants.clone(), is_commit }
}

/// A session with an open transaction.
#[derive(Default)]
pub struct Backend {
    pub writes: Writes,
    /// Whether it is a background worker, which the supervisor does not terminate.
    pub is_worker: bool,
    /// Whether it has written its commit record, and defers a termination.
    pub is_committing: bool,
    pub terminated_at: Option<Time>,
    /// The transaction whose decision row it has written.
    pub decides: Option<TransactionName>,
}

/// The source's side of the changes for one replica node.
#[derive(Default)]
pub struct Stream {
    pub partitions: BTreeSet<Partition>,
    /// What the replica node has confirmed, and when.
    pub flushed: Option<(Position, Time)>,
}

/// The replicas of one node's partitions.
pub struct Replicas {
    pub tables: Tables,
    pub received: Position,
}

/// What outlasts a crash.
#[derive(Default)]
pub struct Disk {
    pub wal: Vec<Record>,
    pub tables: Tables,
    /// The commits that are not visible yet.
    pub waiting: BTreeSet<Position>,
    /// The highest transaction id in the WAL.
    pub last_xid: u64,
    /// The followers in `synchronous_standby_names`.
    pub named: Vec<NodeId>,
    pub streams: BTreeMap<NodeId, Stream>,
    pub replicas: BTreeMap<NodeId, Replicas>,
    /// What the node's standby has, on a disk of its own.
    pub standby: Option<Replicas>,
    /// The last incarnation of the server that this one has replaced.
    pub forgotten: u64,
    /// Whether this server answers for those incarnations.
    pub has_inherited: bool,
    /// Whether the log has given the node's place to the standby, so that this server is fenced for good.
    pub is_replaced: bool,
    /// The entries of the metadata log that the node has applied, and that its catalogue shows.
    pub applied: usize,
    pub catalog: usize,
}

/// What a crash loses.
#[derive(Default)]
pub struct Memory {
    /// The open transactions, by id.
    pub backends: BTreeMap<u64, Backend>,
    pub last_xid: u64,
    /// The last transaction id at the time of each promise.
    pub promised_at: BTreeMap<TransactionName, u64>,
    /// What all named followers have confirmed.
    pub confirmed: Position,
    /// What they have to confirm before the node serves.
    pub unconfirmed: Position,
    pub has_begun: bool,
    pub is_confirmed: bool,
    pub lease_until: Time,
}

pub struct Node {
    pub incarnation: Incarnation,
    pub is_running: bool,
    pub frozen_until: Time,
    pub disk: Disk,
    pub memory: Memory,
}

impl Node {
    /// Runs crash recovery, and begins a new incarnation.
    pub fn start(&mut self, now: Time) {
        for position in std::mem::take(&mut self.disk.waiting) {
            self.disk.tables.apply(self.disk.wal[position].clone(), now);
        }
        self.disk.streams.values_mut().for_each(|stream| stream.flushed = None);
        let unconfirmed = if self.disk.named.is_empty() { 0 } else { self.disk.wal.len() };
        self.memory = Memory { last_xid: self.disk.last_xid, unconfirmed, ..Memory::default() };
        (self.incarnation, self.is_running) = (Incarnation(self.incarnation.0 + 1), true);
    }

    pub fn begin(&mut self, backend: Backend) -> u64 {
        self.memory.last_xid += 1;
        self.memory.backends.insert(self.memory.last_xid, backend);
        self.memory.last_xid
    }

    /// Whether commits up to a position need not wait any more.
    pub fn followers_have(&mut self, position: Position) -> bool {
        let flushed = |node| Some(self.disk.streams.get(node)?.flushed?.0);
        let Some(least) = self.disk.named.iter().map(flushed).min() else { return true };
        self.memory.confirmed = self.memory.confirmed.max(least.unwrap_or(0));
        self.memory.confirmed >= position
    }

    pub fn may_lack_commits(&mut self) -> bool {
        if self.followers_have(self.memory.unconfirmed) {
            self.memory.unconfirmed = 0;
        }
        self.memory.unconfirmed > 0
    }

    pub fn is_locked(&self, partition: Partition) -> bool {
        let running = self.memory.backends.values().map(|backend| &backend.writes);
        let prepared = self.disk.tables.prepared.values().map(|(writes, _)| writes);
        running.chain(prepared).any(|writes| writes.partitions.contains(&partition))
    }

    /// Terminates the sessions for which `is_ended` is true.
    pub fn terminate(&mut self, now: Time, is_ended: impl Fn(&Backend) -> bool) {
        self.memory.backends.retain(|_, backend| {
            if backend.is_worker || !is_ended(backend) {
                return true;
            }
            backend.terminated_at.get_or_insert(now);
            backend.is_committing
        });
    }
}
