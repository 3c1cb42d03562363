//! What a statement has done to keys, and so in which form its changes can go to the other nodes.
#![allow(unsafe_code)]

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ptr::null_mut;

use cluster::NodeId;
use fdw::ImageWriter;
use pg::Report;
use pg::compat::attributes;
use pg::transition::Rows;
use pgrx::prelude::*;

use super::key::{Key, each_unique_index};
use super::overlap::{self, Overlap};
use super::partitioned_transition::Transition;
use super::referrers;
use crate::catalog::value_hash::ValueHash;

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
    // SAFETY: `relation` is open, and each transition table is null or holds rows of it.
    unsafe {
        // No foreign key references a partition, or a table without a primary key.
        let index = key.index.filter(|_| !(*(*relation).rd_rel).relispartition);
        let Some(index) = index.filter(|_| overlap != Overlap::None && !old.is_null()) else {
            return Ok(overlap == Overlap::None);
        };
        let is_update = !new.is_null();
        if is_update && !changes_columns((*relation).rd_att, &key.columns, old, new)? {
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

/// Whether an UPDATE has changed a value of a unique key that a write in the middle of it has changed or deleted, too.
/// The other nodes would miss the value in between, or run the actions of foreign keys in another order.
///
/// SAFETY: an open relation with rows, and the transition tables of a write that `overlap` has as under way.
pub unsafe fn changes_a_value_twice(
    relation: pg_sys::Relation,
    [old, new]: Transition,
) -> Result<bool, Report> {
    // SAFETY: `relation` is open; all slots have the relation's descriptor.
    unsafe {
        let (rel, descriptor) = ((*relation).rd_id, (*relation).rd_att);
        if !overlap::is_nested(rel) {
            return Ok(false);
        }
        let (primary, mut values) = (Key::of(relation).columns, HashSet::new());
        for columns in other_unique_keys(relation) {
            let Some(mut old) = Rows::of(descriptor, old) else { break };
            let mut new = Rows::of(descriptor, new);
            let mut writers = [&columns, &primary].map(|it| ImageWriter::new(descriptor, it));
            let mut hash = |row| {
                // A value with a NULL equals that of no other row, so the row's primary key is made part of it.
                let has_null = columns.iter().any(|it| pg_sys::slot_attisnull(row, (*it).into()));
                let mut hasher = DefaultHasher::new();
                columns.hash(&mut hasher);
                for writer in &mut writers[..=usize::from(has_null)] {
                    writer.key(row)?;
                    std::mem::take(&mut writer.bytes).hash(&mut hasher);
                }
                let image = hasher.finish();
                Ok::<_, Report>((image, hash_by_equality(row, &columns).unwrap_or(image)))
            };
            while let Some(before) = old.next() {
                check_for_interrupts();
                let after = new.as_mut().and_then(|new| new.next());
                let (before, after) = (hash(before)?, after.map(&mut hash).transpose()?);
                if Some(before) != after {
                    values.extend(after.into_iter().chain([before]).map(|(_, value)| value));
                }
            }
            new.into_iter().chain([old]).for_each(Rows::end);
            writers.into_iter().for_each(ImageWriter::finish);
        }
        Ok(overlap::record_changed_values(rel, &values) && !new.is_null())
    }
}

/// A hash that equal values of the columns share, such as 1.0 and 1. `None` if one is NULL, or its type has no hash.
///
/// SAFETY: the slot holds a row with these columns.
unsafe fn hash_by_equality(row: *mut pg_sys::TupleTableSlot, columns: &[i16]) -> Option<u64> {
    // SAFETY: each value is hashed as the type that the slot's descriptor gives it.
    columns.iter().try_fold(0, |seed: u64, number| unsafe {
        let column = &attributes((*row).tts_tupleDescriptor)[*number as usize - 1];
        let mut is_null = false;
        let value = pg_sys::slot_getattr(row, (*number).into(), &mut is_null);
        let hash = ValueHash::of(column.atttypid, column.attcollation).filter(|_| !is_null)?;
        Some(hash.add(seed ^ *number as u64, value))
    })
}

/// The columns of each key that a foreign key could reference, except the primary key.
///
/// SAFETY: an open relation.
unsafe fn other_unique_keys(relation: pg_sys::Relation) -> Vec<Vec<i16>> {
    let mut keys = Vec::new();
    // SAFETY: an open index holds its pg_index row.
    unsafe {
        each_unique_index(relation, |index, columns| {
            let form = &*(*index).rd_index;
            if form.indisunique && !form.indisprimary && columns.iter().all(|column| *column > 0) {
                keys.push(columns.to_vec());
            }
        });
    }
    keys
}

/// Whether the table has a row now with the primary key of one of these rows.
///
/// SAFETY: an open relation whose writer lock is held, its primary key's index, and a transition table of it.
unsafe fn has_any_key(
    relation: pg_sys::Relation,
    index: pg_sys::Oid,
    rows: *mut pg_sys::Tuplestorestate,
) -> bool {
    // SAFETY: `relation` is open; both slots have the relation's descriptor.
    unsafe {
        let Some(mut rows) = Rows::of((*relation).rd_att, rows) else { return false };
        pg_sys::CommandCounterIncrement();
        let found = pg_sys::table_slot_create(relation, null_mut());
        let mut is_there = false;
        while !is_there && let Some(row) = rows.next() {
            check_for_interrupts();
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
    // SAFETY: each transition table is null or holds rows of `descriptor`.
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
