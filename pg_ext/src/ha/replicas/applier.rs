//! Applies the changes in a journal to the replicas.

use std::collections::{HashMap, HashSet};

use cluster::rebalance::{Change, Lsn, Malformed, Piece, decode, messages};
use cluster::sharding::{LeafName, REPLICA_SCHEMA, marked_partition};
use cluster::txn::Gid;
use cluster::{NodeId, PartitionNumber, TableId};
use pg::Report;
use pg::transaction::check_deferred;
use pgrx::prelude::*;

use super::journal::{self, Journal};
use super::local::{self, Held};
use super::schema::wait_for_definition;
use crate::catalog::{ActingAs, forget_registry, queries, registry};
use crate::partitions::lookup::owner_of;
use crate::transfer::{ChangeApplier, set_apply_settings};

/// The name of the table that holds the decisions of distributed transactions.
const DECISIONS: &str = "commit_decision";

/// Where changes of a relation go.
#[derive(Clone, Copy)]
struct Target {
    owner: pg_sys::Oid,
    /// Changes before this position were included in the initial copy.
    since: Lsn,
    /// The replica that the relation belongs to; none for decisions.
    replica: Option<Held>,
}

/// Where the changes of a transaction are.
#[derive(Default)]
struct Changes {
    pieces: Vec<u64>,
    /// The partitions that the transaction has copied into their replicas, with its changes up to their marks.
    copied: Vec<(TableId, PartitionNumber)>,
}

/// Applies the changes of one source node, and tracks how far it has come.
pub struct Applier {
    source: NodeId,
    /// The number of the next piece of the journal.
    next: u64,
    /// The local transaction that has applied the last pieces.
    last_transaction: u64,
    /// The transactions that are prepared on the source, by gid.
    prepared: HashMap<String, Changes>,
    /// The partitions whose marks are yet to come in the transaction that is being applied.
    copied: Vec<(TableId, PartitionNumber)>,
    /// The targets by partition name.
    targets: HashMap<String, Target>,
    copies: ChangeApplier,
    /// Relations whose definitions are locked in the current transaction.
    locked: HashSet<u32>,
    /// The replica to which a row is being written.
    writing: Option<Held>,
}

impl Applier {
    /// Resumes at the recorded position. Needs a transaction.
    pub fn begin(source: NodeId, journal: &Journal) -> Result<Applier, Report> {
        let (applied, xid) = {
            let _acting = ActingAs::owner_of_the_catalogs();
            Spi::get_two_with_args::<i64, i64>(
                "SELECT pg_catalog.max(applied), pg_catalog.max(xmin::pg_catalog.text::pg_catalog.int8)
                 FROM shardman.replica_source WHERE node_id OPERATOR(pg_catalog.=) $1",
                &[(source.0 as i32).into()],
            )?
        };
        let mut applier = Applier {
            source,
            next: journal.first(),
            last_transaction: pg::transaction::full_xid(xid.unwrap_or_default() as u32),
            prepared: HashMap::new(),
            copied: Vec::new(),
            targets: HashMap::new(),
            locked: HashSet::new(),
            copies: ChangeApplier::new(REPLICA_SCHEMA, ActingAs::restricted),
            writing: None,
        };
        // Scan the applied pieces for transactions that are still prepared.
        let behind = applied.unwrap_or_default() as u64 + 1;
        if behind > journal.complete() {
            return Err(journal::damaged(format!(
                "{} records of node {source} were applied, but it ends after {}.",
                behind - 1,
                journal.complete() - 1
            )));
        }
        while applier.next < behind {
            let Some(unit) = applier.next_unit(journal)? else { break };
            applier.track_prepared(unit);
        }
        applier.next = applier.next.max(behind);
        Ok(applier)
    }

    /// Whether the journal has complete units that have not been processed.
    pub fn has_work(&self, journal: &Journal) -> bool {
        self.next < journal.complete()
    }

    /// The first piece that has not been processed. Earlier ones may belong to transactions that are still prepared.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The local transaction that has applied the last pieces.
    pub fn last_transaction(&self) -> u64 {
        self.last_transaction
    }

    /// The first piece that is still needed; all earlier ones are in the replicas.
    pub fn done(&self) -> u64 {
        self.prepared.values().flat_map(|it| &it.pieces).fold(self.next, |first, it| first.min(*it))
    }

    /// Applies complete units until none is left or `is_enough` returns true. `between` is called regularly to receive
    /// further changes. Needs a transaction.
    #[allow(unsafe_code)]
    pub fn apply(
        &mut self,
        journal: &mut Journal,
        is_enough: impl Fn() -> bool,
        between: &mut dyn FnMut(&mut Journal) -> Result<(), Report>,
    ) -> Result<(), Report> {
        self.begin_transaction()?;
        self.lock_position()?;
        while self.has_work(journal) && !is_enough() {
            let Some(unit) = self.next_unit(journal)? else { break };
            if let Some((at, changes)) = self.track_prepared(unit) {
                self.apply_transaction(journal, changes, at, between)?;
            }
            between(journal)?;
        }
        self.copies.close();
        // SAFETY: a transaction is open, and may be assigned an id since it writes below.
        self.last_transaction = unsafe { pg_sys::GetTopFullTransactionId().value };
        queries::write(
            "INSERT INTO shardman.replica_source AS s (node_id, applied) VALUES ($1, $2)
             ON CONFLICT (node_id) DO UPDATE SET applied = excluded.applied",
            &[(self.source.0 as i32).into(), (self.next as i64 - 1).into()],
        )
    }

    /// Locks the record of what is applied, and fails if that has passed this applier. A promotion
    /// closes the journal before its commit is visible, and a worker may read the record in between.
    fn lock_position(&self) -> Result<(), Report> {
        // ON CONFLICT locks the row also where its condition does not hold.
        let is_passed = queries::look_up::<bool>(
            "INSERT INTO shardman.replica_source AS s (node_id, applied) VALUES ($1, 0)
             ON CONFLICT (node_id) DO UPDATE SET applied = s.applied
                 WHERE s.applied OPERATOR(pg_catalog.>=) $2
             RETURNING applied OPERATOR(pg_catalog.>=) $2",
            &[(self.source.0 as i32).into(), (self.next as i64).into()],
        )?;
        match is_passed {
            Some(true) => Err(Report::new(
                PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                format!("another process has applied changes of node {}", self.source),
            )
            .detail("A promotion has applied them concurrently.")),
            _ => Ok(()),
        }
    }

    /// After an error: the replica that has refused a row, if that was the cause.
    pub fn failed_replica(&self) -> Option<Held> {
        self.writing
    }

    /// The gids of the transactions that are still prepared on the source.
    pub fn prepared(&self) -> Vec<String> {
        self.prepared.keys().cloned().collect()
    }

    /// Whether a part of a distributed transaction is prepared on the source.
    pub fn has_prepared_part(&self) -> bool {
        self.prepared.keys().any(|gid| Gid::parse(gid).is_some())
    }

    /// Applies or discards a prepared transaction, as its coordinator has decided. Needs a transaction.
    pub fn end_prepared(
        &mut self,
        journal: &mut Journal,
        gid: &str,
        is_committed: bool,
    ) -> Result<(), Report> {
        let changes = self.prepared.remove(gid).unwrap_or_default();
        if is_committed {
            self.begin_transaction()?;
            self.apply_transaction(journal, changes, Lsn(u64::MAX), &mut |_| Ok(()))?;
            self.copies.close();
        }
        Ok(())
    }

    /// The pieces of the next unit, and its first and last message.
    fn next_unit(&mut self, journal: &Journal) -> Result<Option<Unit>, Report> {
        let (mut changes, mut first) = (Changes::default(), None);
        while self.next < journal.complete() {
            let number = self.next;
            self.next += 1;
            let piece = journal.piece(number)?;
            if first.is_none() {
                first = messages(&piece.bytes).next().transpose().map_err(damaged)?.map(decode);
            }
            changes.pieces.push(number);
            // A damaged message is reported when it is applied.
            changes.copied.extend(messages(&piece.bytes).flatten().filter_map(marked_partition));
            if piece.end.is_some() {
                let last = messages(&piece.bytes).last().transpose().map_err(damaged)?;
                let last = decode(last.unwrap_or_default()).map_err(damaged)?;
                let first = first.unwrap_or(Err(Malformed)).map_err(damaged)?;
                return Ok(Some(Unit { changes, first, last }));
            }
        }
        Ok(None)
    }

    /// Keeps the list of prepared transactions. If `unit` commits a transaction, returns its position and changes.
    fn track_prepared(&mut self, unit: Unit) -> Option<(Lsn, Changes)> {
        match (unit.first, unit.last) {
            (_, Change::Prepare { gid, .. }) => drop(self.prepared.insert(gid, unit.changes)),
            (_, Change::RollbackPrepared { gid, .. }) => drop(self.prepared.remove(&gid)),
            (_, Change::CommitPrepared { gid, at, .. }) => {
                return Some((at, self.prepared.remove(&gid).unwrap_or_default()));
            }
            (Change::Begin { at, .. }, _) => return Some((at, unit.changes)),
            _ => {}
        }
        None
    }

    /// Applies the changes of a transaction that was committed at position `at`.
    fn apply_transaction(
        &mut self,
        journal: &mut Journal,
        changes: Changes,
        at: Lsn,
        between: &mut dyn FnMut(&mut Journal) -> Result<(), Report>,
    ) -> Result<(), Report> {
        self.copied = changes.copied;
        for number in changes.pieces {
            let Piece { bytes, .. } = journal.piece(number)?;
            for message in messages(&bytes) {
                let message = message.map_err(damaged)?;
                if let Some(marked) = marked_partition(message) {
                    self.copied.retain(|it| *it != marked);
                }
                let change = decode(message).map_err(damaged)?;
                self.apply_change(change, at)?;
            }
            between(journal)?;
        }
        Ok(())
    }

    fn apply_change(&mut self, change: Change, at: Lsn) -> Result<(), Report> {
        let Change::Relation(relation) = change else {
            return change.relations().iter().try_for_each(|id| self.write(*id, &change, at));
        };
        if self.locked.insert(relation.id) {
            wait_for_definition(&relation.name)?;
        }
        self.copies.describe(relation);
        Ok(())
    }

    /// Applies a change of relation `id`, if that has a replica here which lacks the changes at position `at`.
    fn write(&mut self, id: u32, change: &Change, at: Lsn) -> Result<(), Report> {
        let name = self.copies.name(id)?;
        let is_copied = |leaf: LeafName| self.copied.contains(&(leaf.table, leaf.partition));
        if !self.copied.is_empty() && LeafName::parse(name).is_some_and(is_copied) {
            return Ok(());
        }
        let target = self.targets.get(name).filter(|target| target.since <= at);
        let Some(&Target { owner, replica, .. }) = target else { return Ok(()) };
        let is_decision = replica.is_none();
        // Decisions that are older than the stream may have been copied already.
        if is_decision
            && let Change::Insert { new, .. } = change
            && self.copies.has_row(id, new, owner)?
        {
            return Ok(());
        }
        self.writing = replica;
        if self.copies.apply(id, change, owner)? || is_decision {
            self.writing = None;
            return Ok(());
        }
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            format!("the replica of partition {} lacks a row", self.copies.name(id)?),
        )
        .hint("The replica is rebuilt from its partition. Check in shardman.replicas that it gets in sync again."))
    }

    /// Sets up a new transaction, and reloads the targets if the replicas have changed.
    fn begin_transaction(&mut self) -> Result<(), Report> {
        // Deferrable keys are checked when all rows of a table are written, because code of the table's owner must not
        // run at COMMIT. Lock waits are limited, since a schema change may hold its locks for long.
        check_deferred();
        Spi::run("SET LOCAL lock_timeout = '300ms'")?;
        self.locked.clear();
        if !local::have_changed() && !self.targets.is_empty() {
            return Ok(());
        }
        // The tables are read without locks. One that is dropped meanwhile must not cost the others their replicas.
        loop {
            let before = registry()?.relations();
            let Err(report) = self.load_targets() else { return Ok(()) };
            forget_registry();
            let after = registry()?.relations();
            if before.iter().all(|table| after.contains(table)) {
                return Err(report);
            }
        }
    }

    fn load_targets(&mut self) -> Result<(), Report> {
        self.targets.clear();
        let mut leaves = Vec::new();
        for held in local::all()?.iter().filter(|held| held.source == self.source) {
            for leaf in local::tables_of(held)? {
                pg::failpoint::reach(format_args!("replica-target-{}-{}", held.source, held.group));
                let (owner, since) = (owner_of(leaf.parent)?, held.since);
                self.targets
                    .insert(leaf.name.clone(), Target { owner, since, replica: Some(*held) });
                leaves.push(leaf);
            }
        }
        let owner = pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID);
        self.targets.insert(DECISIONS.into(), Target { owner, since: Lsn(0), replica: None });
        set_apply_settings(REPLICA_SCHEMA, &leaves, false)
    }
}

struct Unit {
    changes: Changes,
    first: Change,
    last: Change,
}

fn damaged(error: Malformed) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
        "could not read the changes that a replica has received",
    )
    .detail(error.to_string())
}
