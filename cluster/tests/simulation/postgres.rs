//! What a server has: a WAL, tables, prepared transactions and sessions.
//!
//! The facts about PostgreSQL that matter here:
//! - A commit is on disk before followers have it, and visible after that. A crash or a termination cuts the wait short.
//! - A prepared transaction is listed before followers have it, and until they have its end.
//! - A prepared transaction keeps its locks, also across a crash.
//! - Transaction ids that have not reached the disk are given again after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use cluster::ddl_log::DdlPosition;
use cluster::recovery::Decision;
use cluster::txn::{Gid, Incarnation, TransactionName};
use cluster::{NodeId, TokenId};

use crate::executor::Time;
use crate::schema::{Change, Part, Schema, Transfer};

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
    pub part: Option<Rc<Part>>,
}

impl Writes {
    /// The schema change of which this is a part.
    pub fn token(&self) -> Option<TokenId> {
        self.part.as_ref().map(|part| part.change.token)
    }
}

#[derive(Clone)]
pub enum Record {
    Commit(Writes, Option<Decision>),
    Prepare(Gid, Writes),
    Finish(Gid, bool),
    DeleteDecisions(Vec<TransactionName>),
    PassEntry(DdlPosition),
}

impl Record {
    /// What logical decoding makes of the record: it sends no schema changes.
    pub fn decoded(&self) -> Record {
        let mut record = self.clone();
        if let Record::Commit(writes, _) | Record::Prepare(_, writes) = &mut record {
            writes.part = None;
        }
        record
    }
}

/// What is visible on a server, or in the replicas of one.
#[derive(Clone, Default)]
pub struct Tables {
    pub rows: BTreeMap<Partition, BTreeSet<Row>>,
    pub decisions: BTreeMap<TransactionName, Decision>,
    pub prepared: BTreeMap<Gid, (Writes, Time)>,
    pub schema: Rc<Schema>,
}

impl Tables {
    pub fn apply(&mut self, record: Record, now: Time) {
        match record {
            Record::Commit(writes, decision) => {
                for partition in writes.partitions {
                    self.rows.entry(partition).and_modify(|rows| rows.extend([writes.row]));
                }
                self.decisions.extend(decision.map(|it| (it.transaction, it)));
                if let Some(part) = writes.part {
                    Rc::make_mut(&mut self.schema).apply(&part.change);
                    part.change
                        .transfers
                        .iter()
                        .for_each(|it| drop(self.rows.remove(&it.partition)));
                    self.rows.extend(part.attached.clone());
                }
            }
            Record::Prepare(gid, writes) => drop(self.prepared.insert(gid, (writes, now))),
            Record::Finish(gid, commits) => {
                if let Some((writes, _)) = self.prepared.remove(&gid).filter(|_| commits) {
                    self.apply(Record::Commit(writes, Some(decision(&gid, true))), now);
                }
            }
            Record::DeleteDecisions(names) => self.decisions.retain(|it, _| !names.contains(it)),
            Record::PassEntry(position) => Rc::make_mut(&mut self.schema).position = position,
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
#[derive(Clone, Default)]
pub struct Stream {
    pub partitions: BTreeSet<Partition>,
    /// What the replica node has confirmed, and when.
    pub flushed: Option<(Position, Time)>,
}

/// The replicas of one node's partitions.
#[derive(Clone)]
pub struct Replicas {
    pub tables: Tables,
    pub received: Position,
    /// Whether a failover has ended the prepared transactions here, so that the stream cannot go on.
    pub is_finished: bool,
}

impl Replicas {
    pub fn new(tables: Tables, received: Position) -> Replicas {
        Replicas { tables, received, is_finished: false }
    }
}

/// What outlasts a crash.
#[derive(Clone, Default)]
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
    /// The entries of the metadata log that the node has applied, and that its list of members shows.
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
    /// The requests for the DDL lock that processes wait for or hold.
    pub ddl_requests: BTreeSet<u64>,
}

pub struct Node {
    pub id: NodeId,
    pub incarnation: Incarnation,
    pub is_running: bool,
    pub frozen_until: Time,
    pub disk: Disk,
    /// The node's own disk, while the server runs on an old copy of it.
    pub original: Option<Disk>,
    pub memory: Memory,
}

impl Node {
    /// Runs crash recovery, and begins a new incarnation.
    pub fn start(&mut self, now: Time) {
        for position in std::mem::take(&mut self.disk.waiting) {
            self.make_visible(self.disk.wal[position].clone(), now);
        }
        self.disk.streams.values_mut().for_each(|stream| stream.flushed = None);
        let unconfirmed = if self.disk.named.is_empty() { 0 } else { self.disk.wal.len() };
        self.memory = Memory { last_xid: self.disk.last_xid, unconfirmed, ..Memory::default() };
        (self.incarnation, self.is_running) = (Incarnation(self.incarnation.0 + 1), true);
    }

    /// Whether the server runs on a copy that the cluster does not recognise. It answers calls all the same.
    pub fn is_old_copy(&self) -> bool {
        self.original.is_some()
    }

    pub fn make_visible(&mut self, record: Record, now: Time) {
        let part = match &record {
            Record::Commit(writes, _) => writes.part.clone(),
            Record::Finish(gid, true) => {
                self.disk.tables.prepared.get(gid).and_then(|(writes, _)| writes.part.clone())
            }
            _ => None,
        };
        part.inspect(|part| self.drop_former_replicas(&part.change));
        self.disk.tables.apply(record, now);
    }

    /// A replica follows one source, and so ends when its partition gets another node.
    fn drop_former_replicas(&mut self, change: &Change) {
        for Transfer { partition, source, destination, replica_nodes } in &change.transfers {
            let is_new = |from: NodeId, to: NodeId| {
                from == *destination && replica_nodes.iter().flatten().any(|node| *node == to)
            };
            for (_, stream) in self.disk.streams.iter_mut().filter(|it| !is_new(self.id, *it.0)) {
                stream.partitions.remove(partition);
            }
            for (_, held) in self.disk.replicas.iter_mut().filter(|it| !is_new(*it.0, self.id)) {
                held.tables.rows.remove(partition);
            }
            // The decisions of a node that has failed over are of no further use.
            if replica_nodes.is_none() {
                self.disk.replicas.retain(|of, it| of != source || !it.tables.rows.is_empty());
            }
        }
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

    /// What the running and the prepared transactions have written.
    pub fn open_writes(&self) -> impl Iterator<Item = &Writes> {
        let running = self.memory.backends.values().map(|backend| &backend.writes);
        running.chain(self.disk.tables.prepared.values().map(|(writes, _)| writes))
    }

    /// Whether a schema change keeps clients from the table.
    pub fn is_table_locked(&self) -> bool {
        self.open_writes().any(|writes| writes.part.as_ref().is_some_and(|part| part.locks_table))
    }

    pub fn is_locked(&self, partition: Partition) -> bool {
        self.is_table_locked() || self.open_writes().any(|it| it.partitions.contains(&partition))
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
