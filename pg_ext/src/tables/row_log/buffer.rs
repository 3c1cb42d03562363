//! What this backend's transaction has done to tables with logs so far.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster::row_log::{
    Bytes, Footprint, MAX_ENTRY_BYTES, RowLogId, RowLogPosition, RowPart, TableFootprint,
};
use cluster::{TableId, TokenId};
use pg::transaction::subtransaction_id;
use pg::{Report, compat, transaction};
use pgrx::prelude::*;

use super::references::Change;
use super::refusal::too_large;
use crate::schema_change::other_than_logs;

/// What one statement did to one table.
pub struct Written {
    /// The table that was written.
    pub table: TableId,
    /// The table's log.
    pub log: RowLogId,
    /// The version of the table's definition.
    pub shape: TokenId,
    /// The position that this node had applied when the rows were locked.
    pub base: RowLogPosition,
    /// The key hashes of the written rows.
    pub keys: Vec<u64>,
    /// The effects on foreign keys.
    pub references: Change,
    /// The position that this node had applied before the foreign keys were checked. A locked row does not keep the
    /// log's worker from adding a row that references it.
    pub checked_after: RowLogPosition,
    /// Whether all rows count as written.
    pub is_all: bool,
    /// The statement was an INSERT.
    pub is_insert: bool,
    /// The changes, as `replicated` encodes them.
    pub bytes: Vec<u8>,
}

/// A table of which no row may have changed.
#[derive(Clone, Copy)]
pub struct Read {
    /// The table that was read.
    pub table: TableId,
    /// The table's log.
    pub log: RowLogId,
    /// The version of the table's definition.
    pub shape: TokenId,
    /// The position that this node had applied when the statement began.
    pub base: RowLogPosition,
    /// The statement locks rows. Other nodes do not see these locks, so the log takes them for a write
    /// of all rows: of two transactions that would have waited for each other, the second is refused.
    pub is_locked: bool,
}

#[derive(Default)]
struct Buffer {
    transaction: pg_sys::LocalTransactionId,
    written: Vec<(pg_sys::SubTransactionId, Written)>,
    read: Vec<(pg_sys::SubTransactionId, Read)>,
    bytes: usize,
    /// The position that this node had applied when the latest writes of each table began.
    begun_after: BTreeMap<TableId, RowLogPosition>,
    /// Tables that their logs were asked to fence, also in subtransactions that were rolled back.
    fenced: BTreeSet<TableId>,
    /// Tables that no other transaction can see yet.
    created: BTreeSet<TableId>,
    /// Logs to remove at the commit.
    removals: Vec<(pg_sys::SubTransactionId, RowLogId)>,
}

impl Buffer {
    fn locked(&self) -> impl Iterator<Item = &Read> {
        // Locking a row assigns a transaction id.
        let has_id = || transaction::xid_if_any() != pg_sys::InvalidTransactionId;
        self.read.iter().map(|(_, read)| read).filter(move |read| read.is_locked && has_id())
    }
}

thread_local! {
    static BUFFER: RefCell<Buffer> = RefCell::default();
}

fn with<R>(work: impl FnOnce(&mut Buffer) -> R) -> R {
    let transaction = compat::local_transaction_id();
    BUFFER.with_borrow_mut(|buffer| {
        if buffer.transaction != transaction {
            *buffer = Buffer { transaction, ..Buffer::default() };
        }
        work(buffer)
    })
}

/// Records what this node has applied as a statement begins to write a table.
pub fn begin_write(table: TableId, applied: RowLogPosition) {
    with(|buffer| buffer.begun_after.insert(table, applied));
}

/// What [`begin_write`] has recorded; otherwise the start of the log, which any entry is behind.
pub fn begun_after(table: TableId) -> RowLogPosition {
    with(|buffer| buffer.begun_after.get(&table).copied().unwrap_or(RowLogPosition(0)))
}

/// Records that the transaction has created a table, or given it to a log.
pub fn record_creation(table: TableId) {
    with(|buffer| buffer.created.insert(table));
}

/// Whether [`record_creation`] was called for a table.
pub fn has_created(table: TableId) -> bool {
    with(|buffer| buffer.created.contains(&table))
}

/// Records a fence, which gives the table's present definition, `old`, the name `new`.
pub fn record_fence(table: TableId, old: TokenId, new: TokenId) {
    with(|buffer| {
        buffer.fenced.insert(table);
        let written = buffer.written.iter_mut().map(|(_, it)| (it.table, &mut it.shape));
        let read = buffer.read.iter_mut().map(|(_, it)| (it.table, &mut it.shape));
        for (id, shape) in written.chain(read) {
            if (id, *shape) == (table, old) {
                *shape = new;
            }
        }
    });
}

/// The tables of [`record_fence`].
pub fn fenced() -> BTreeSet<TableId> {
    with(|buffer| buffer.fenced.clone())
}

/// Has a log removed when the transaction commits.
pub fn postpone_removal(log: RowLogId) {
    with(|buffer| buffer.removals.push((subtransaction_id(), log)));
}

/// Undoes [`postpone_removal`]. Returns whether the log was to be removed.
pub fn cancel_removal(log: RowLogId) -> bool {
    with(|buffer| buffer.removals.extract_if(.., |(_, it)| *it == log).count() > 0)
}

/// The logs of [`postpone_removal`].
pub fn removals() -> BTreeSet<RowLogId> {
    with(|buffer| buffer.removals.iter().map(|(_, log)| *log).collect())
}

/// Records a statement's changes; fails if the transaction's entry becomes too large.
pub fn push(written: Written) -> Result<(), Report> {
    let bytes = with(|buffer| {
        buffer.bytes += written.bytes.len();
        buffer.written.push((subtransaction_id(), written));
        buffer.bytes
    });
    if bytes > MAX_ENTRY_BYTES { Err(too_large()) } else { Ok(()) }
}

/// From now on no row of the table may change until the transaction commits: if it writes anything to
/// any log or, after a lock, anything at all.
pub fn depend_on(read: Read) {
    with(|buffer| {
        let covers = |it: &Read| it.table == read.table && it.is_locked >= read.is_locked;
        if !buffer.read.iter().any(|(_, earlier)| covers(earlier)) {
            buffer.read.push((subtransaction_id(), read));
        }
    });
}

/// Whether the transaction has nothing to append to any log.
pub fn is_empty() -> bool {
    // Called at the end of every transaction.
    BUFFER.with_borrow(|buffer| {
        buffer.transaction != compat::local_transaction_id()
            || buffer.written.is_empty()
                && (buffer.locked().next().is_none() || !other_than_logs::is_done())
    })
}

/// Whether the transaction has written or locked rows of this table.
pub fn has_written(table: TableId) -> bool {
    with(|buffer| {
        buffer.written.iter().any(|(_, written)| written.table == table)
            || buffer.locked().any(|read| read.table == table)
    })
}

/// Whether the transaction has changed or deleted no row of this table.
pub fn has_only_inserted(table: TableId) -> bool {
    with(|buffer| buffer.written.iter().all(|(_, it)| it.table != table || it.is_insert))
}

/// The transaction's changes and dependencies, one part for each log.
pub fn parts() -> Vec<Arc<RowPart>> {
    with(|buffer| {
        let mut parts: BTreeMap<RowLogId, (BTreeMap<TableId, TableFootprint>, Vec<u8>)> =
            BTreeMap::new();
        for (_, written) in &buffer.written {
            let (tables, changes) = parts.entry(written.log).or_default();
            let table = tables
                .entry(written.table)
                .or_insert_with(|| TableFootprint::new(written.table, written.shape));
            if written.is_all {
                table.all_written.get_or_insert(written.base);
            } else if !written.keys.is_empty() {
                table.keys.push((written.base, written.keys.clone()));
            }
            table.declared.extend(&written.references.declared);
            if !written.references.excluded.is_empty() {
                table.excluded.push((written.checked_after, written.references.excluded.clone()));
            }
            changes.extend_from_slice(&written.table.0.to_be_bytes());
            changes.extend_from_slice(&(written.bytes.len() as u32).to_be_bytes());
            changes.extend_from_slice(&written.bytes);
        }
        for read in buffer.locked() {
            let (tables, _) = parts.entry(read.log).or_default();
            let table = tables
                .entry(read.table)
                .or_insert_with(|| TableFootprint::new(read.table, read.shape));
            table.all_written.get_or_insert(read.base);
        }
        for (_, read) in &buffer.read {
            let (tables, _) = parts.entry(read.log).or_default();
            let table = tables
                .entry(read.table)
                .or_insert_with(|| TableFootprint::new(read.table, read.shape));
            table.all_read.get_or_insert(read.base);
        }
        let parts = parts.into_iter().map(|(log, (tables, changes))| {
            let footprint =
                Footprint { tables: tables.into_values().map(TableFootprint::bounded).collect() };
            Arc::new(RowPart { log, footprint, changes: Bytes(changes), pieces: 0 })
        });
        parts.collect()
    })
}

/// The pieces of a part's changes, each of one table. An error if they are not
/// whole.
pub fn pieces(mut changes: &[u8]) -> Result<Vec<(TableId, &[u8])>, Report> {
    let mut pieces = Vec::new();
    while !changes.is_empty() {
        let piece = changes.split_first_chunk::<8>().and_then(|(table, rest)| {
            let (length, rest) = rest.split_first_chunk::<4>()?;
            let length = u32::from_be_bytes(*length) as usize;
            let (bytes, rest) = rest.split_at_checked(length)?;
            Some((TableId(u64::from_be_bytes(*table)), bytes, rest))
        });
        let Some((table, bytes, rest)) = piece else {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
                "an entry of a log ends in the middle of a change",
            )
            .hint("All nodes must run the same version of shardman."));
        };
        pieces.push((table, bytes));
        changes = rest;
    }
    Ok(pieces)
}

/// Discards what an aborted subtransaction and its children have recorded. Raises nothing.
pub fn roll_back_to(aborted: pg_sys::SubTransactionId) {
    let _ = BUFFER.try_with(|buffer| {
        let Ok(mut buffer) = buffer.try_borrow_mut() else { return };
        buffer.written.retain(|(when, _)| *when < aborted);
        buffer.removals.retain(|(when, _)| *when < aborted);
        // Locks go with the savepoint, but what a SERIALIZABLE transaction has read still counts.
        buffer.read.retain_mut(|(when, read)| {
            read.is_locked &= *when < aborted;
            *when < aborted || transaction::isolation() == pg_sys::XACT_SERIALIZABLE
        });
        buffer.bytes = buffer.written.iter().map(|(_, written)| written.bytes.len()).sum();
    });
}

/// Clears the buffer at the end of the transaction. Raises nothing.
pub fn forget() {
    let _ = BUFFER.try_with(|buffer| {
        if let Ok(mut buffer) = buffer.try_borrow_mut() {
            *buffer = Buffer::default();
        }
    });
}
