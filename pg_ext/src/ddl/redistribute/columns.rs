//! The types of columns that tell rows apart.
#![allow(unsafe_code)]

use std::ffi::CString;

use pg::Report;
use pgrx::prelude::*;

use crate::tables::unique;

fn type_of(rel: pg_sys::Oid, column: &str) -> pg_sys::Oid {
    let name = CString::new(column).unwrap_or_default();
    // SAFETY: syscache look-ups by a NUL-terminated name.
    unsafe { pg_sys::get_atttype(rel, pg_sys::get_attnum(rel, name.as_ptr())) }
}

/// Lists of rows are an array of each column, and an array of arrays is not taken apart as it was put
/// together.
pub fn is_array(rel: pg_sys::Oid, column: &str) -> bool {
    // SAFETY: a syscache look-up.
    unsafe { pg_sys::get_base_element_type(type_of(rel, column)) != pg_sys::InvalidOid }
}

/// `unnest()` in FROM spreads a composite value over several columns, so lists of rows cannot have one.
pub fn is_composite(rel: pg_sys::Oid, column: &str) -> bool {
    // SAFETY: a syscache look-up, which follows domains.
    unsafe { pg_sys::type_is_rowtype(type_of(rel, column)) }
}

/// The operator that tells whether two values of a column are the same, as SQL.
pub fn equality_of(rel: pg_sys::Oid, column: &str) -> Result<String, Report> {
    unique::equality_of(type_of(rel, column))
}
