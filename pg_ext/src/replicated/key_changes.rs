//! What a statement has done to keys, and so in which form its changes can go to the other nodes.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::NodeId;
use fdw::ImageWriter;
use pgrx::prelude::*;

use super::key::Key;
use super::overlap::Overlap;
use super::referrers;
use super::sorting::Transition;
use super::transition::Rows;
use crate::report::Report;

const LOCK: pg_sys::LockTupleMode::Type = pg_sys::LockTupleMode::LockTupleNoKeyExclusive;

/// Whether changes are sent as they were made, and not as keys with the rows that have them now.
///
/// The second form is right in any order, but shows a changed key as a deletion, and hides the deletion of a row
/// whose key another one has taken. Foreign keys would then run the wrong action on the other nodes.
///
/// SAFETY: an open relation with rows, and transition tables of it.
pub(super) unsafe fn goes_in_order(
    relation: pg_sys::Relation,
    key: &Key,
    [old, new]: Transition,
    overlap: Overlap,
    nodes: &[NodeId],
) -> Result<bool, Report> {
    // SAFETY: the caller's.
    unsafe {
        // No foreign key references a partition, or a table without a primary key.
        let index = key.index.filter(|_| !(*(*relation).rd_rel).relispartition);
        let Some(index) = index.filter(|_| overlap != Overlap::None && !old.is_null()) else {
            return Ok(overlap == Overlap::None);
        };
        let is_update = !new.is_null();
        if is_update && !changes_columns((*relation).rd_att, &key.columns, old, new)? {
            if overlap == Overlap::Nested && is_key_overwritten(relation, index, [old, new])? {
                referrers::refuse_actions((*relation).rd_id, nodes, false)?;
            }
            return Ok(false);
        }
        let is_reused = has_any_key(relation, index, old);
        if !is_update && !is_reused {
            return Ok(false);
        }
        match overlap {
            // The parts change different rows, and none that was sent has taken the place of one of these.
            Overlap::Parts { is_first } if is_first || !is_reused => Ok(true),
            _ => referrers::refuse_actions((*relation).rd_id, nodes, true).map(|()| false),
        }
    }
}

/// Whether an UPDATE has given a row a new value of a unique key, and the row has been deleted or got yet another one
/// since. The other nodes never see the value in between.
///
/// SAFETY: as for `has_any_key`, with the transition tables of an UPDATE.
unsafe fn is_key_overwritten(
    relation: pg_sys::Relation,
    index: pg_sys::Oid,
    tables: Transition,
) -> Result<bool, Report> {
    // SAFETY: the caller's; all slots have the relation's descriptor.
    unsafe {
        let descriptor = (*relation).rd_att;
        let [Some(mut old), Some(mut new)] = tables.map(|it| Rows::of(descriptor, it)) else {
            return Ok(false);
        };
        let unique = pg_sys::RelationGetIndexAttrBitmap(
            relation,
            pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_KEY,
        );
        let is_unique = |column: &i16| {
            pg_sys::bms_is_member(
                i32::from(*column) - pg_sys::FirstLowInvalidHeapAttributeNumber,
                unique,
            )
        };
        let columns: Vec<_> = (1..=(*descriptor).natts as i16).filter(is_unique).collect();
        let mut writer = ImageWriter::new(descriptor, &columns);
        let mut image = |row| writer.key(row).map(|()| std::mem::take(&mut writer.bytes));
        pg_sys::CommandCounterIncrement();
        let found = pg_sys::table_slot_create(relation, null_mut());
        let mut is_overwritten = false;
        while !is_overwritten && let (Some(before), Some(after)) = (old.next(), new.next()) {
            check_for_interrupts!();
            let given = image(after)?;
            is_overwritten = image(before)? != given
                && (!pg_sys::RelationFindReplTupleByIndex(relation, index, LOCK, after, found)
                    || image(found)? != given);
        }
        pg_sys::ExecDropSingleTupleTableSlot(found);
        [old, new].into_iter().for_each(Rows::end);
        writer.finish();
        Ok(is_overwritten)
    }
}

/// Whether the table has a row now with the primary key of one of these rows.
///
/// SAFETY: an open relation whose writer lock is held, its primary key's index, and a transition table of it.
unsafe fn has_any_key(
    relation: pg_sys::Relation,
    index: pg_sys::Oid,
    rows: *mut pg_sys::Tuplestorestate,
) -> bool {
    // SAFETY: the caller's; both slots have the relation's descriptor.
    unsafe {
        let Some(mut rows) = Rows::of((*relation).rd_att, rows) else { return false };
        pg_sys::CommandCounterIncrement();
        let found = pg_sys::table_slot_create(relation, null_mut());
        let mut is_there = false;
        while !is_there && let Some(row) = rows.next() {
            check_for_interrupts!();
            pg_sys::slot_getallattrs(row);
            is_there = pg_sys::RelationFindReplTupleByIndex(relation, index, LOCK, row, found);
        }
        pg_sys::ExecDropSingleTupleTableSlot(found);
        rows.end();
        is_there
    }
}

/// Whether an UPDATE gives a row another value in one of these columns; without any, in whatever column.
///
/// SAFETY: transition tables, null or valid.
pub(super) unsafe fn changes_columns(
    descriptor: pg_sys::TupleDesc,
    columns: &[i16],
    old: *mut pg_sys::Tuplestorestate,
    new: *mut pg_sys::Tuplestorestate,
) -> Result<bool, Report> {
    // SAFETY: the caller's.
    unsafe {
        let mut writer = ImageWriter::new(descriptor, columns);
        let mut images = [Vec::new(), Vec::new()];
        for (store, images) in [old, new].into_iter().zip(&mut images) {
            let Some(mut rows) = Rows::of(descriptor, store) else { continue };
            while let Some(slot) = rows.next() {
                writer.key(slot)?;
            }
            rows.end();
            std::mem::swap(images, &mut writer.bytes);
        }
        writer.finish();
        Ok(images[0] != images[1])
    }
}
