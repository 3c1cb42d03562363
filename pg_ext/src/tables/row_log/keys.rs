//! What makes rows of a table unique, as hashes that are the same on every node.
//!
//! Two transactions that write the same row, or rows that could not both be there, write a common key. Equal values
//! have equal hashes, whatever their representation; a collision only costs a retry.
#![allow(unsafe_code)]

use cluster::TableId;
use pg::compat;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::catalog::value_hash::{ValueHash, fnv};
use crate::tables::replicated::each_unique_index;

/// Unique keys of a table.
pub struct Keys {
    indexes: Vec<Unique>,
    /// A hash that all changes of the table share, if some key cannot be computed from the values of columns.
    shared: Option<u64>,
}

struct Unique {
    /// The hash of the table's id and the index's name.
    seed: u64,
    columns: Vec<Column>,
    nulls_are_equal: bool,
}

pub(super) struct Column {
    /// The column's position in the row, from 0.
    pub(super) at: usize,
    pub(super) hash: ValueHash,
}

impl Keys {
    /// Reads the unique keys of an open relation.
    ///
    /// # Safety
    /// `relation` is open and locked.
    pub unsafe fn of(relation: pg_sys::Relation, table: TableId) -> Keys {
        // SAFETY: `relation` is open and locked; indexes are opened, read and closed.
        unsafe {
            let mut keys = Keys { indexes: Vec::new(), shared: None };
            each_unique_index(relation, |index, _| {
                let name = text_of((*(*index).rd_rel).relname.data.as_ptr());
                match columns(relation, index) {
                    Some(columns) => keys.indexes.push(Unique {
                        seed: seed(table, &name),
                        columns,
                        nulls_are_equal: (*(*index).rd_index).indnullsnotdistinct,
                    }),
                    None => keys.shared = Some(seed(table, "")),
                }
            });
            keys
        }
    }

    /// Adds the hashes of a row's keys to `keys`.
    ///
    /// # Safety
    /// A slot with a row of the relation.
    pub unsafe fn record(&self, slot: *mut pg_sys::TupleTableSlot, keys: &mut Vec<u64>) {
        // SAFETY: the slot holds a row; deforming is guarded, and its arrays have an entry for each attribute.
        unsafe {
            let (values, nulls) = values_of(slot);
            for index in &self.indexes {
                let has_null = index.columns.iter().any(|column| nulls[column.at]);
                if !has_null || index.nulls_are_equal {
                    keys.push(hash_of(index.seed, &index.columns, values, nulls));
                }
            }
            keys.extend(self.shared);
        }
    }
}

/// The values and null flags of a row.
///
/// # Safety
/// The slot holds a row for as long as the slices are used.
pub(super) unsafe fn values_of<'a>(
    slot: *mut pg_sys::TupleTableSlot,
) -> (&'a [pg_sys::Datum], &'a [bool]) {
    // SAFETY: the slot holds a row; deforming is guarded, and its arrays have an entry for each attribute.
    unsafe {
        let natts = (*(*slot).tts_tupleDescriptor).natts;
        if i32::from((*slot).tts_nvalid) < natts {
            pg_sys::slot_getsomeattrs_int(slot, natts);
        }
        (
            std::slice::from_raw_parts((*slot).tts_values, natts as usize),
            std::slice::from_raw_parts((*slot).tts_isnull, natts as usize),
        )
    }
}

/// Hashes the columns of a row. Equal values have the same hash.
///
/// # Safety
/// `values` and `nulls` belong to a row with these columns.
pub(super) unsafe fn hash_of(
    seed: u64,
    columns: &[Column],
    values: &[pg_sys::Datum],
    nulls: &[bool],
) -> u64 {
    columns.iter().fold(seed, |hash, column| match nulls[column.at] {
        true => hash.rotate_left(7),
        // SAFETY: the type's function for values of the type.
        false => unsafe { column.hash.add(hash, values[column.at]) },
    })
}

/// The columns of a unique index; none if it has expressions, holds part of the
/// rows, or compares in a way of its own.
unsafe fn columns(relation: pg_sys::Relation, index: pg_sys::Relation) -> Option<Vec<Column>> {
    // SAFETY: both are open; arrays have an entry for each key column.
    unsafe {
        let form = (*index).rd_index;
        let is_partial = !pg_sys::RelationGetIndexPredicate(index).is_null();
        if (*form).indisexclusion || is_partial {
            return None;
        }
        let count = (*form).indnkeyatts as usize;
        let numbers = (*form).indkey.values.as_slice(count);
        let families = std::slice::from_raw_parts((*index).rd_opfamily, count);
        let collations = std::slice::from_raw_parts((*index).rd_indcollation, count);
        let attributes = compat::attributes((*relation).rd_att);
        let mut columns = Vec::with_capacity(count);
        for at in 0..count {
            let place = usize::try_from(numbers[at] - 1).ok()?;
            let type_oid = attributes.get(place)?.atttypid;
            let known = pg_sys::lookup_type_cache(type_oid, pg_sys::TYPECACHE_EQ_OPR as i32);
            let family = families[at];
            let input = pg_sys::get_opfamily_member(
                family,
                (*known).btree_opintype,
                (*known).btree_opintype,
                pg_sys::BTEqualStrategyNumber as i16,
            );
            if input != (*known).eq_opr {
                return None;
            }
            columns.push(Column { at: place, hash: ValueHash::of(type_oid, collations[at])? });
        }
        Some(columns)
    }
}

/// FNV-1a over what names an index or a constraint on every node.
pub(super) fn seed(table: TableId, index: &str) -> u64 {
    fnv(0xcbf2_9ce4_8422_2325, table.0.to_be_bytes().into_iter().chain(index.bytes()))
}
