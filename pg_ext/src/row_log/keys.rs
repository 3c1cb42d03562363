//! What makes rows of a table unique, as hashes that are the same on every node.
//!
//! Two transactions that write the same row, or rows that could not both be
//! there, write a common key. What is equal hashes alike, whatever it looks like;
//! that others may hash alike, too, costs a retry.
#![allow(unsafe_code)]

use std::ffi::CStr;

use cluster::TableId;
use cluster::environment::SEARCH_PATH;
use fdw::TransmissionModes;
use pgrx::prelude::*;

use crate::compat;
use crate::lists::{oids, text};
use crate::report::Report;

/// Unique keys of a table.
pub struct Keys {
    indexes: Vec<Unique>,
    /// Some key cannot be told from the values of columns: every two changes of
    /// the table are taken to have it in common.
    shared: Option<u64>,
}

struct Unique {
    /// Of table and index.
    seed: u64,
    columns: Vec<Column>,
    nulls_are_equal: bool,
}

pub(super) struct Column {
    /// In the row, from 0 on.
    pub(super) at: usize,
    pub(super) hash: Hash,
}

/// How equal values get the same hash on every node.
#[derive(Clone, Copy)]
pub(super) enum Hash {
    /// By the type's own function, with a seed.
    Function { function: pg_sys::Oid, collation: pg_sys::Oid },
    /// By the text of this output function. The type's hash is that of an OID.
    Text { output: pg_sys::Oid, names_objects: bool },
}

impl Hash {
    /// `None` if values of the type have no such hash.
    pub(super) fn of(type_oid: pg_sys::Oid, collation: pg_sys::Oid) -> Option<Hash> {
        // SAFETY: guarded look-ups of a type that exists; its cache entry is never freed.
        unsafe {
            let Some(scalar) = fdw::find_within(type_oid, &fdw::is_stored_as_oid) else {
                let wanted = pg_sys::TYPECACHE_HASH_EXTENDED_PROC as i32;
                let function = (*pg_sys::lookup_type_cache(type_oid, wanted)).hash_extended_proc;
                let hash = Hash::Function { function, collation };
                return (function != pg_sys::InvalidOid).then_some(hash);
            };
            // Other fields of a composite can be equal and yet print differently, as 1.0 and 1.00.
            let base = pg_sys::getBaseType(type_oid);
            if base != scalar && pg_sys::get_element_type(base) != scalar {
                return None;
            }
            let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
            pg_sys::getTypeOutputInfo(base, &raw mut output, &raw mut is_varlena);
            Some(Hash::Text { output, names_objects: !pg_sys::type_is_enum(scalar) })
        }
    }

    /// # Safety
    /// The value is one of the type, and not null.
    unsafe fn add(self, seed: u64, value: pg_sys::Datum) -> u64 {
        match self {
            // SAFETY: the type's function for the caller's value.
            Hash::Function { function, collation } => unsafe {
                let seed = pg_sys::Datum::from(seed);
                pg_sys::OidFunctionCall2Coll(function, collation, value, seed).value() as u64
            },
            // SAFETY: as above; the function returns a palloc'd C string.
            Hash::Text { output, names_objects } => unsafe {
                let modes = names_objects.then(|| TransmissionModes::enter(Some(SEARCH_PATH.1)));
                let text = pg_sys::OidOutputFunctionCall(output, value);
                if let Some(modes) = modes {
                    modes.leave();
                }
                let hash = fnv(seed, CStr::from_ptr(text).to_bytes_with_nul().iter().copied());
                pg_sys::pfree(text.cast());
                hash
            },
        }
    }
}

impl Keys {
    /// Of an open relation.
    ///
    /// # Safety
    /// It is open and locked.
    pub unsafe fn of(relation: pg_sys::Relation, table: TableId) -> Result<Keys, Report> {
        // SAFETY: the caller's; indexes are opened, read and closed.
        unsafe {
            let mut keys = Keys { indexes: Vec::new(), shared: None };
            let list = pg_sys::RelationGetIndexList(relation);
            for oid in oids(list) {
                let index = pg_sys::index_open(oid, pg_sys::AccessShareLock as i32);
                let form = (*index).rd_index;
                if (*form).indisunique || (*form).indisexclusion {
                    let name = text((*(*index).rd_rel).relname.data.as_ptr());
                    match columns(relation, index) {
                        Some(columns) => keys.indexes.push(Unique {
                            seed: seed(table, &name),
                            columns,
                            nulls_are_equal: (*form).indnullsnotdistinct,
                        }),
                        None => keys.shared = Some(seed(table, "")),
                    }
                }
                pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
            }
            pg_sys::list_free(list);
            Ok(keys)
        }
    }

    /// Enters the keys of a row.
    ///
    /// # Safety
    /// A slot with a row of the relation.
    pub unsafe fn note(&self, slot: *mut pg_sys::TupleTableSlot, keys: &mut Vec<u64>) {
        // SAFETY: the caller's; deforming is guarded, and its arrays have an entry
        // for each attribute.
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

/// The columns of a row.
///
/// # Safety
/// The slot holds one, and does so for as long as the slices are used.
pub(super) unsafe fn values_of<'a>(
    slot: *mut pg_sys::TupleTableSlot,
) -> (&'a [pg_sys::Datum], &'a [bool]) {
    // SAFETY: the caller's; deforming is guarded, and its arrays have an entry for
    // each attribute.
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

/// Equal values of the columns have the same.
///
/// # Safety
/// Of a row with these columns.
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
            columns.push(Column { at: place, hash: Hash::of(type_oid, collations[at])? });
        }
        Some(columns)
    }
}

/// FNV-1a over what names an index or a constraint on every node.
pub(super) fn seed(table: TableId, index: &str) -> u64 {
    fnv(0xcbf2_9ce4_8422_2325, table.0.to_be_bytes().into_iter().chain(index.bytes()))
}

fn fnv(start: u64, bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(start, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
