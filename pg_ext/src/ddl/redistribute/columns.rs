//! The types of columns that identify rows.

use pg::Report;
use pgrx::prelude::*;

use crate::catalog::relation::column_type;
use crate::tables::unique;

/// Whether a column is an array. Lists of rows are an array of each column, and an array of arrays is not taken apart
/// as it was put together.
#[allow(unsafe_code)]
pub fn is_array(rel: pg_sys::Oid, column: &str) -> bool {
    // SAFETY: the lookup takes no pointer, and runs in a transaction.
    unsafe { pg_sys::get_base_element_type(column_type(rel, column)) != pg_sys::InvalidOid }
}

/// Whether a column is composite. Lists of rows cannot have one: `unnest()` in FROM spreads it over several columns.
#[allow(unsafe_code)]
pub fn is_composite(rel: pg_sys::Oid, column: &str) -> bool {
    // SAFETY: a syscache lookup, which follows domains.
    unsafe { pg_sys::type_is_rowtype(column_type(rel, column)) }
}

/// The operator that tests whether two values of a column are the same, as SQL.
pub fn equality_of(rel: pg_sys::Oid, column: &str) -> Result<String, Report> {
    unique::equality_of(column_type(rel, column))
}
