//! Writing down what a statement does to a table with a log.
#![allow(unsafe_code)]

use cluster::replication;
use cluster::row_log::RowLogId;
use fdw::ImageWriter;
use pg::{Report, error_context};
use pgrx::prelude::*;

use super::buffer::{self, Written};
use super::keys::{Keys, seed};
use super::progress;
use super::references::{Change, References, Referred};
use crate::catalog::{ReplicatedTable, registry};
use crate::node::identity::my_identity;
use crate::tables::replicated::{
    Key, Rows, all_rows, changes, end_statement, hexadecimal, present_rows,
};

/// In the trigger of a statement that begins to write a replicated table, unless another write of it is under way.
pub fn before(rel: pg_sys::Oid) -> Result<(), Report> {
    if let Some((table, log)) = registry()?.logged_of(rel) {
        buffer::begin_write(table.table_id, progress::position(log));
    }
    Ok(())
}

/// In the trigger of a statement that has written it.
///
/// # Safety
/// `data` is PostgreSQL's own, of an AFTER STATEMENT trigger with the transition
/// tables of its event.
pub unsafe fn after(
    data: *mut pg_sys::TriggerData,
    table: ReplicatedTable,
    log: RowLogId,
) -> Result<(), Report> {
    // SAFETY: the caller's.
    unsafe {
        let relation = (*data).tg_relation;
        let overlaps = end_statement((*relation).rd_id);
        let (old, new) = ((*data).tg_oldtable, (*data).tg_newtable);
        let is_truncate = old.is_null() && new.is_null();
        let is_insert = old.is_null() && !is_truncate;
        let descriptor = (*relation).rd_att;
        let key = Key::of(relation);
        let mut keys = Vec::new();
        let unique = Keys::of(relation, table.table_id)?;
        let references = References::of(relation)?;
        let (mut before, mut after) = (Referred::default(), Referred::default());
        for (store, referred) in [(old, &mut before), (new, &mut after)] {
            let Some(mut rows) = Rows::of(descriptor, store) else { continue };
            while let Some(slot) = rows.next() {
                unique.note(slot, &mut keys);
                references.note(slot, referred);
            }
            rows.end();
        }
        // The old rows of an UPDATE and its new ones come in the same order.
        let (old_keys, new_keys) = keys.split_at(keys.len() / 2);
        if old_keys != new_keys {
            before.count_as_gone();
        }
        if key.index.is_none() {
            note_contents(descriptor, table, old, new, &mut keys)?;
        }
        keys.sort_unstable();
        keys.dedup();
        if !is_truncate && keys.is_empty() {
            // It has found no row.
            return Ok(());
        }
        let mut writer = ImageWriter::new(descriptor, &key.columns);
        // All of it stays together; what is too much is refused at the end of
        // the statement.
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
            changes(
                descriptor,
                [old, new],
                replication::Change::Delete,
                &mut writer,
                &mut collect,
            )?;
        }
        collect(&mut writer.bytes)?;
        writer.finish();
        // The rows are locked: whatever changes them from now on is not applied
        // here before this transaction has ended, so they are as of now.
        // And who has applied something else about them is told from here.
        error_context::listen();
        let base = progress::position(log);
        let (table, shape) = (table.table_id, table.shape);
        let checked_after = buffer::begun_after(table);
        // Without a primary key it says how often rows are there.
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

/// What stands for rows of a table without a primary key. A transaction that takes one away competes
/// with others that take one like it; one that only brings rows competes with none.
///
/// SAFETY: as for `after`.
unsafe fn note_contents(
    descriptor: pg_sys::TupleDesc,
    table: ReplicatedTable,
    old: *mut pg_sys::Tuplestorestate,
    new: *mut pg_sys::Tuplestorestate,
    keys: &mut Vec<u64>,
) -> Result<(), Report> {
    // SAFETY: the caller's; every backend has a transaction id when it has written.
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
