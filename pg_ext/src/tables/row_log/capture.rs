//! Records what a statement does to a table with a log.

use cluster::replication;
use cluster::row_log::RowLogId;
use fdw::ImageWriter;
use pg::transition::Rows;
use pg::{Report, error_context};
use pgrx::prelude::*;

use super::buffer::{self, Written};
use super::keys::{Keys, seed};
use super::progress;
use super::references::{Change, References, Referred};
use crate::catalog::{ReplicatedTable, registry};
use crate::node::identity::my_identity;
use crate::tables::replicated::{Key, all_rows, changes, end_statement, hexadecimal, present_rows};

/// Records the applied position when a write of a table begins, unless another write of it is under way.
pub fn before(rel: pg_sys::Oid) -> Result<(), Report> {
    if let Some((table, log)) = registry()?.logged_of(rel) {
        buffer::begin_write(table.table_id, progress::position(log));
    }
    Ok(())
}

/// Records a statement's changes in its AFTER STATEMENT trigger.
///
/// # Safety
/// `data` is PostgreSQL's own, of an AFTER STATEMENT trigger with the transition
/// tables of its event.
#[allow(unsafe_code)]
pub unsafe fn after(
    data: *mut pg_sys::TriggerData,
    table: ReplicatedTable,
    log: RowLogId,
) -> Result<(), Report> {
    // SAFETY: PostgreSQL keeps `data`, its relation and its transition tables valid during the trigger's call.
    unsafe {
        let relation = (*data).tg_relation;
        let overlaps = end_statement((*relation).rd_id);
        let (old, new) = ((*data).tg_oldtable, (*data).tg_newtable);
        let is_truncate = old.is_null() && new.is_null();
        let is_insert = old.is_null() && !is_truncate;
        let descriptor = (*relation).rd_att;
        let key = Key::of(relation);
        let mut keys = Vec::new();
        let unique = Keys::of(relation, table.table_id);
        let references = References::of(relation)?;
        let (mut before, mut after) = (Referred::default(), Referred::default());
        for (store, referred) in [(old, &mut before), (new, &mut after)] {
            let Some(mut rows) = Rows::of(descriptor, store) else { continue };
            while let Some(slot) = rows.next() {
                unique.record(slot, &mut keys);
                references.record(slot, referred);
            }
            rows.end();
        }
        // The old rows of an UPDATE and its new ones come in the same order.
        let (old_keys, new_keys) = keys.split_at(keys.len() / 2);
        if old_keys != new_keys {
            before.count_as_gone();
        }
        if key.index.is_none() {
            record_contents(descriptor, table, old, new, &mut keys)?;
        }
        keys.sort_unstable();
        keys.dedup();
        if !is_truncate && keys.is_empty() {
            // The statement has changed no row.
            return Ok(());
        }
        let mut writer = ImageWriter::new(descriptor, &key.columns);
        // The changes stay in one piece, whose size is checked at the end of the statement.
        let mut bytes = Vec::new();
        let mut collect = |some: &mut Vec<u8>| {
            bytes.append(some);
            Ok(())
        };
        if is_truncate {
            writer.bytes.push(replication::Change::Truncate.code());
        } else if overlaps {
            present_rows(relation, &key, [old, new], &mut writer, &mut collect)?;
        } else {
            let gone = replication::Change::Delete;
            changes(descriptor, [old, new], gone, &mut writer, &mut collect)?;
        }
        collect(&mut writer.bytes)?;
        writer.finish();
        // The rows are locked, so no later change of them is applied here before this transaction ends. They are
        // therefore as of the current position, and conflicts are detected from there on.
        error_context::listen();
        let base = progress::position(log);
        let (table, shape) = (table.table_id, table.shape);
        let checked_after = buffer::begun_after(table);
        // Without a primary key the changes state how often each row exists.
        let is_all = is_truncate || (overlaps && key.index.is_none());
        let push = |keys, bytes| {
            let references = Change::between(&before, &after);
            buffer::push(Written {
                table,
                log,
                shape,
                base,
                keys,
                references,
                checked_after,
                is_all,
                is_insert,
                bytes,
            })
        };
        push(keys, bytes)?;
        if !is_truncate {
            return Ok(());
        }
        // Triggers AFTER TRUNCATE that fire before this one may have written rows.
        pg_sys::CommandCounterIncrement();
        pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
        all_rows(relation, &key, &mut |rows| push(Vec::new(), std::mem::take(rows)))?;
        pg_sys::PopActiveSnapshot();
        Ok(())
    }
}

/// Adds conflict keys for a table without a primary key. A transaction that removes a row conflicts with others that
/// remove an identical one; one that only inserts conflicts with none.
///
/// SAFETY: each transition table is null or holds rows of `descriptor`.
#[allow(unsafe_code)]
unsafe fn record_contents(
    descriptor: pg_sys::TupleDesc,
    table: ReplicatedTable,
    old: *mut pg_sys::Tuplestorestate,
    new: *mut pg_sys::Tuplestorestate,
    keys: &mut Vec<u64>,
) -> Result<(), Report> {
    // SAFETY: the transition tables are null or valid; every backend has a transaction id when it has written.
    unsafe {
        if let Some(mut rows) = Rows::of(descriptor, old) {
            let mut writer = ImageWriter::new(descriptor, &[]);
            while let Some(slot) = rows.next() {
                writer.key(slot)?;
                keys.push(seed(table.table_id, &hexadecimal(&writer.bytes)));
                writer.bytes.clear();
            }
            writer.finish();
            rows.end();
            return Ok(());
        }
        let Some(mut rows) = Rows::of(descriptor, new) else { return Ok(()) };
        if rows.next().is_some() {
            let node = my_identity()?.node_id;
            let transaction = pg_sys::GetTopTransactionId();
            keys.push(seed(table.table_id, &format!("{node}.{transaction}")));
        }
        rows.end();
    }
    Ok(())
}
