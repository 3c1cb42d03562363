//! Copies the rows of replicated tables to a joining node while they are being written.
//!
//! The rows of one snapshot are copied first. Then follow the changes since: row versions that the snapshot does not
//! see, and deleted keys. That is repeated while there are many, and once more with writers blocked at the home node.
//! The last round is short: the tables are read locally, and little is sent.

use std::collections::HashMap;
use std::time::Instant;

use cluster::metadata::MetadataCommand;
use cluster::rebalance::{CatchUpGoal, CaughtUp};
use cluster::replication::Change;
use pg::Report;
use pg::locks::{lock_relation, wait_for_transaction};
use pgrx::prelude::*;

use super::compare::{copy_rows, hexadecimal};
use super::key::Key;
use super::lock::lock_table;
use super::{activation, epoch};
use crate::catalog::{ActingAs, ReplicatedTable, queries, registry};
use crate::node::identity::my_identity;
use crate::node::log_client::propose;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::node_session::EFFECTIVE_USER;
use crate::rpc::query::RemoteQuery;
use crate::transfer::{ChangeSource, Spool};

/// Writers are blocked once this goal is reached or missed.
const FEW_CHANGES: CatchUpGoal = CatchUpGoal::FewChanges { changes: 500, rounds: 5 };

/// Blocks writers of all replicated tables until the transaction ends, and waits for the current ones.
pub fn block_writers() -> Result<(), Report> {
    for table in registry()?.replicated_tables().iter().filter(|table| table.log.is_none()) {
        lock_table(table.table_id)?;
    }
    Ok(())
}

/// Copies that are being made on another node.
pub struct InitialCopy {
    copies: Vec<Copy>,
    /// The registered snapshot that the copies reflect. `finish` releases it, or else the transaction's abort.
    snapshot: pg_sys::Snapshot,
}

struct Copy {
    table: ReplicatedTable,
    owner: String,
    /// Images of the keys of all its rows, or their digests, and how many have each.
    keys: HashMap<Vec<u8>, u32>,
}

impl InitialCopy {
    /// Takes the snapshot from which tables will be copied.
    pub fn begin() -> Result<Self, Report> {
        // TRUNCATE would hide rows from the snapshot that later entries of a log refer to.
        for table in registry()?.replicated_tables().iter().filter(|table| table.log.is_some()) {
            lock_relation(table.rel, pg_sys::AccessShareLock);
        }
        Ok(InitialCopy { copies: Vec::new(), snapshot: latest_snapshot() })
    }

    /// Replaces the rows of the copy at the other end by those that are here, in a
    /// transaction of its own, as the table's owner.
    #[allow(unsafe_code)]
    pub fn add(
        &mut self,
        session: &mut AutonomousConnection,
        owner: &str,
        table: ReplicatedTable,
    ) -> Result<(), Report> {
        let mut copy = Copy { table, owner: owner.to_owned(), keys: HashMap::new() };
        copy.begin(session)?;
        // Remove what an interrupted attempt has left.
        send(session, table, &[Change::Truncate.code()])?;
        let count_key = |key: &[u8], _| {
            *copy.keys.entry(key.to_vec()).or_default() += 1;
            true
        };
        let send = |batch: &mut Vec<u8>| send(session, table, batch);
        // SAFETY: the snapshot is registered.
        unsafe { copy_rows(table.rel, Some(self.snapshot), Change::Insert, count_key, send) }?;
        session.ask("COMMIT")?;
        // The joining node takes later changes of a table with a log from that log.
        if table.log.is_none() {
            self.copies.push(copy);
        }
        Ok(())
    }

    /// Statements that record on the receiving node which entries of logs are in the rows that [`add`](Self::add) sends.
    pub fn log_positions(&self) -> Result<Vec<String>, Report> {
        let statements = queries::read_with(
            &|| self.snapshot,
            "SELECT pg_catalog.format('INSERT INTO shardman.row_log_applied VALUES (%s, %s) ON CONFLICT DO NOTHING',
                                      log_id, pg_catalog.max(position))
             FROM shardman.row_log_applied GROUP BY log_id",
            &[],
        )?;
        Ok(statements.into_iter().flatten().flatten().collect())
    }

    /// Brings all copies nearly up to date, then has writers wait until the
    /// transaction ends, does the rest and proposes `admission`. Returns when they began to wait.
    #[allow(unsafe_code)]
    pub fn finish(
        mut self,
        session: &mut AutonomousConnection,
        admission: MetadataCommand,
    ) -> Result<Instant, Report> {
        NewRowVersions(&mut self, session).catch_up(FEW_CHANGES)?;
        let begun = Instant::now();
        block_writers()?;
        for copy in &self.copies {
            wait_for_prepared(copy.table.rel)?;
        }
        self.send_changes(session)?;
        // SAFETY: the snapshot is registered, and is not used again.
        unsafe { pg_sys::UnregisterSnapshot(self.snapshot) };
        epoch::check_before_decision()?;
        let registry = registry()?;
        let home = registry.members().iter().find(|member| member.is_active);
        let Some(locked) = home.zip(epoch::end_writing()) else {
            return propose(admission).map(|()| begun);
        };
        activation::activate(admission, locked, || {
            for node in fdw::session::nodes_in_transaction() {
                fdw::session::for_node(node)?.query("SELECT 1", &[])?;
            }
            Ok(())
        })?;
        Ok(begun)
    }

    /// Sends what has changed since the last time. Returns how many rows.
    #[allow(unsafe_code)]
    fn send_changes(&mut self, session: &mut AutonomousConnection) -> Result<usize, Report> {
        let now = latest_snapshot();
        let mut changes = 0;
        for copy in &mut self.copies {
            changes += copy.send_changes(session, self.snapshot, now)?;
        }
        // SAFETY: the snapshot is registered, and is not used again.
        unsafe { pg_sys::UnregisterSnapshot(self.snapshot) };
        self.snapshot = now;
        Ok(changes)
    }
}

/// The changes that a comparison of two snapshots finds, and the session to which they are sent.
struct NewRowVersions<'a>(&'a mut InitialCopy, &'a mut AutonomousConnection);

impl ChangeSource for NewRowVersions<'_> {
    fn apply_round(&mut self) -> Result<CaughtUp, Report> {
        Ok(CaughtUp { changes: self.0.send_changes(self.1)? as u64, ..CaughtUp::default() })
    }
}

impl Copy {
    /// Sends the changes between two snapshots in one transaction. Deletions come first, so that no unique index is
    /// violated.
    #[allow(unsafe_code)]
    fn send_changes(
        &mut self,
        session: &mut AutonomousConnection,
        before: pg_sys::Snapshot,
        now: pg_sys::Snapshot,
    ) -> Result<usize, Report> {
        let (mut gone, mut come) = (Vec::new(), Spool::begin());
        let has_key = Key::of_table(self.table.rel).index.is_some();
        let mut keys = HashMap::with_capacity(self.keys.len());
        let (mut changes, old_keys) = (0, &mut self.keys);
        let is_new = |key: &[u8], slot| {
            *keys.entry(key.to_vec()).or_default() += 1;
            let left = old_keys.get_mut(key).filter(|left| **left > 0);
            let is_old = left.map(|left| *left -= 1).is_some();
            // SAFETY: `before` is registered, and the slot holds a row of the table.
            let is_changed = has_key && unsafe { pg_sys::XidInMVCCSnapshot(xmin_of(slot), before) };
            let is_new = is_changed || !is_old;
            // A new key may equal an old one, as 1.00 equals 1.0, whose row is deleted below.
            if is_changed && is_old {
                gone.push(Change::Absent.code());
                gone.extend_from_slice(key);
            }
            changes += usize::from(is_new);
            is_new
        };
        // SAFETY: `now` is registered.
        unsafe {
            copy_rows(self.table.rel, Some(now), Change::Insert, is_new, |it| come.push(it))
        }?;
        for (key, left) in self.keys.drain() {
            for _ in 0..left {
                changes += 1;
                gone.push(Change::Delete.code());
                gone.extend_from_slice(&key);
            }
        }
        self.keys = keys;
        if changes > 0 {
            self.begin(session)?;
            send(session, self.table, &gone)?;
            while let Some(batch) = come.read() {
                send(session, self.table, &batch)?;
            }
            session.ask("COMMIT")?;
        }
        come.end();
        Ok(changes)
    }

    fn begin(&self, session: &mut AutonomousConnection) -> Result<(), Report> {
        session.ask("BEGIN")?;
        act_as(session, &self.owner)
    }
}

/// Has the other node run the session's next statements as a table's owner.
pub fn act_as(session: &mut AutonomousConnection, owner: &str) -> Result<(), Report> {
    session.ask(RemoteQuery::new(&format!("SET {EFFECTIVE_USER} TO $1"), &[&owner])).map(drop)
}

fn send(
    session: &mut AutonomousConnection,
    table: ReplicatedTable,
    changes: &[u8],
) -> Result<(), Report> {
    if changes.is_empty() {
        return Ok(());
    }
    // No node is left out: all the others have these rows.
    let (me, epoch, id) = (my_identity()?.node_id, i64::MAX, table.table_id);
    let image = hexadecimal(changes);
    let sql = format!("SELECT shardman.apply_changes({me}, {epoch}, {id}, '\\x{image}')");
    session.ask(sql.as_str()).map(drop)
}

/// Registers and returns a snapshot of what is committed now.
#[allow(unsafe_code)]
fn latest_snapshot() -> pg_sys::Snapshot {
    // SAFETY: a transaction is open, and owns the registration.
    unsafe { pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot()) }
}

/// SAFETY: the slot holds a row of a table.
#[allow(unsafe_code)]
unsafe fn xmin_of(slot: *mut pg_sys::TupleTableSlot) -> pg_sys::TransactionId {
    let mut is_null = false;
    let attribute = pg_sys::MinTransactionIdAttributeNumber;
    // SAFETY: the slot holds a table row, which has an xmin.
    let value = unsafe { pg_sys::slot_getsysattr(slot, attribute, &raw mut is_null) };
    pg_sys::TransactionId::from(value.value() as u32)
}

/// Waits for writers that have ended on the home node and are still prepared here. A lock on the table would not do: a
/// writer that waits at the home node holds one itself.
pub fn wait_for_prepared(rel: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let prepared = pg::query::get_one::<Vec<i64>>(
        "SELECT array_agg(DISTINCT x.transactionid::text::int8)
         FROM pg_locks AS l
              JOIN pg_locks AS x
                ON x.virtualtransaction = l.virtualtransaction
         WHERE l.relation = $1 AND l.pid IS NULL AND l.mode <> 'AccessShareLock' AND x.transactionid IS NOT NULL",
        &[rel.into()],
    )?;
    for xid in prepared.unwrap_or_default() {
        wait_for_transaction(pg_sys::TransactionId::from(xid as u32));
    }
    Ok(())
}
