//! What a sharded table is partitioned by.
#![allow(unsafe_code)]

use std::ffi::CString;

use pg::Report;
use pgrx::pg_sys;

use crate::types::is_builtin;

/// Columns of pg_partitioned_table, the same in 15 to 18.
const STRATEGY: i16 = 2;
const ATTRIBUTES: i16 = 5;
const CLASSES: i16 = 6;
const COLLATIONS: i16 = 7;

/// Support function 2 of hash operator families: 64 bits, with a seed.
const EXTENDED_HASH: i16 = 2;

/// One column of a hash partition key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyColumn {
    /// Attribute number.
    pub attribute: i16,
    /// Hash operator family.
    pub family: pg_sys::Oid,
    /// The input type of the operator class.
    pub input_type: pg_sys::Oid,
    /// The collation; invalid for types without one.
    pub collation: pg_sys::Oid,
}

impl KeyColumn {
    /// The function that PostgreSQL hashes a value of `value_type` with when it
    /// prunes partitions; `None` if the family has none.
    pub fn hash_function(&self, value_type: pg_sys::Oid) -> Option<pg_sys::Oid> {
        // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors.
        let function = unsafe {
            pg_sys::get_opfamily_proc(self.family, value_type, value_type, EXTENDED_HASH)
        };
        (function != pg_sys::InvalidOid).then_some(function)
    }

    /// The function that hashes sent values of type `kind` consistently with this column.
    pub fn hash_function_for(&self, kind: pg_sys::Oid) -> Option<pg_sys::Oid> {
        // SAFETY: catalogue lookups take any OID, and pgrx guards them against errors.
        unsafe {
            let kind = pg_sys::getBaseType(kind);
            // Such types are sent as text.
            if !is_builtin(kind) || pg_sys::get_array_type(kind) == pg_sys::InvalidOid {
                return None;
            }
            let is_same = pg_sys::IsBinaryCoercible(kind, self.input_type);
            self.hash_function(if is_same { self.input_type } else { kind })
        }
    }
}

/// Whether an operator family is one of hash functions.
pub fn is_hash_family(family: pg_sys::Oid) -> bool {
    /// Column of pg_opfamily, the same in 15 to 18.
    const METHOD: i16 = 2;
    let cache = pg_sys::SysCacheIdentifier::OPFAMILYOID as i32;
    // SAFETY: guarded lookups; the column is never null, and of type oid.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(cache, pg_sys::Datum::from(family));
        if tuple.is_null() {
            return false;
        }
        let mut is_null = false;
        let method = pg_sys::SysCacheGetAttr(cache, tuple, METHOD, &raw mut is_null);
        pg_sys::ReleaseSysCache(tuple);
        pg_sys::Oid::from(method.value() as u32) == pg_sys::HASH_AM_OID
    }
}

/// The hash partition key of a table, in order; a refusal for any other.
pub fn hash_key(relid: pg_sys::Oid) -> Result<Vec<KeyColumn>, Report> {
    let not_by_hash = || Report::not_supported("the table is not partitioned by hash of columns");
    // SAFETY: guarded lookups; vectors are read before the tuple is released; none of the four columns is ever null.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::PARTRELID as i32;
        let tuple = pg_sys::SearchSysCache1(cache, pg_sys::Datum::from(relid));
        if tuple.is_null() {
            return Err(not_by_hash());
        }
        let column = |number| {
            let mut is_null = false;
            pg_sys::SysCacheGetAttr(cache, tuple, number, &raw mut is_null)
        };
        let is_hash = column(STRATEGY).value() as u8 == b'h';
        let attributes: *const pg_sys::int2vector = column(ATTRIBUTES).cast_mut_ptr();
        let classes: *const pg_sys::oidvector = column(CLASSES).cast_mut_ptr();
        let collations: *const pg_sys::oidvector = column(COLLATIONS).cast_mut_ptr();
        let length = (*attributes).dim1 as usize;
        let key: Vec<KeyColumn> = (0..length)
            .map(|i| {
                let class = *(*classes).values.as_slice(length).get_unchecked(i);
                KeyColumn {
                    attribute: *(*attributes).values.as_slice(length).get_unchecked(i),
                    family: pg_sys::get_opclass_family(class),
                    input_type: pg_sys::get_opclass_input_type(class),
                    collation: *(*collations).values.as_slice(length).get_unchecked(i),
                }
            })
            .collect();
        pg_sys::ReleaseSysCache(tuple);
        // Number 0 stands for an expression.
        if !is_hash || key.iter().any(|column| column.attribute <= 0) {
            return Err(not_by_hash());
        }
        Ok(key)
    }
}

/// PostgreSQL's hash of a key's values, of which the remainder is the partition's number.
///
/// # Safety
/// Arrays of one entry per key column; functions that are ready to be called.
pub unsafe fn hash_of_values(
    values: &mut [pg_sys::Datum],
    nulls: &mut [bool],
    functions: *mut pg_sys::FmgrInfo,
    collations: *mut pg_sys::Oid,
) -> u64 {
    // SAFETY: arrays of one entry per key column; functions that are ready to be called.
    unsafe {
        pg_sys::compute_partition_hash_value(
            values.len() as i32,
            functions,
            collations,
            values.as_mut_ptr(),
            nulls.as_mut_ptr(),
        )
    }
}

/// Hashes values of a table's partition key that are given as text.
pub struct TextHash {
    /// The input function of each column, and its I/O parameter.
    inputs: Vec<(pg_sys::Oid, pg_sys::Oid)>,
    functions: Vec<pg_sys::FmgrInfo>,
    collations: Vec<pg_sys::Oid>,
}

impl TextHash {
    /// Prepares to hash the key of a sharded table.
    pub fn of(table: pg_sys::Oid) -> Result<TextHash, Report> {
        let mut hash =
            TextHash { inputs: Vec::new(), functions: Vec::new(), collations: Vec::new() };
        for column in hash_key(table)? {
            let function = column
                .hash_function(column.input_type)
                .ok_or_else(|| Report::internal("a distribution column has no hash function"))?;
            // SAFETY: guarded lookups of a column that exists; zeroed memory that is filled in.
            unsafe {
                let (mut input, mut parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
                let kind = pg_sys::get_atttype(table, column.attribute);
                pg_sys::getTypeInputInfo(kind, &raw mut input, &raw mut parameter);
                hash.inputs.push((input, parameter));
                let mut call = std::mem::zeroed();
                pg_sys::fmgr_info(function, &raw mut call);
                hash.functions.push(call);
            }
            hash.collations.push(column.collation);
        }
        Ok(hash)
    }

    /// Hashes a key that is given as one text for each column.
    pub fn hash(&mut self, texts: &[&str]) -> u64 {
        let read = |((input, parameter), text): (&(pg_sys::Oid, pg_sys::Oid), &&str)| {
            let text = CString::new(*text).unwrap_or_default();
            // SAFETY: the type's own input function.
            unsafe {
                pg_sys::OidInputFunctionCall(*input, text.as_ptr().cast_mut(), *parameter, -1)
            }
        };
        let mut values: Vec<_> = self.inputs.iter().zip(texts).map(read).collect();
        let mut nulls = vec![false; values.len()];
        let (functions, collations) = (self.functions.as_mut_ptr(), self.collations.as_mut_ptr());
        // SAFETY: each array has an entry for each key column.
        unsafe { hash_of_values(&mut values, &mut nulls, functions, collations) }
    }
}
