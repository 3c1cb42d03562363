//! Statements whose parameters and rows are entries of keys.

use pg::Report;
use pg::query::{Access, Query, Rows};
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::Datum;

use super::entry::{Entry, Value};
use super::key::{Column, Key};
use crate::catalog::ActingAs;

/// Runs a statement whose parameters are values of columns. All its names must be schema-qualified.
#[allow(unsafe_code)]
pub fn run_with<'a, R>(
    _acting: ActingAs,
    statement: String,
    values: impl Iterator<Item = (&'a Column, &'a Value)>,
    take: impl FnOnce(&Rows<'_>) -> R,
) -> Result<R, Report> {
    let arguments = Vec::from_iter(values.map(|(column, value)| match value {
        Value::Null => DatumWithOid::null_oid(column.type_oid),
        // SAFETY: each value is of its column's type, and outlives the call.
        _ => unsafe { DatumWithOid::new(value.datum(), column.type_oid) },
    }));
    Query::Unpinned(&statement).run(Access::Transaction, &arguments, |rows| Ok(take(rows)))
}

/// Copies a result that consists of whole rows of a key's table.
#[allow(unsafe_code)]
pub fn entries(key: &Key, rows: &Rows<'_>) -> Vec<Entry> {
    // SAFETY: the columns of such a row are the key's.
    let copy = |column, value: Datum| unsafe { Value::copy(column, value, false) };
    Vec::from_iter(rows.datums().map(|row| {
        let value = |(number, column)| row(number).map_or(Value::Null, |it| copy(column, it));
        (1..).zip(&key.columns).map(value).collect()
    }))
}
