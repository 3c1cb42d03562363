//! The value of the distribution columns that follows from that of a unique key.
//!
//! A unique key without the distribution columns has a table of its own, which says for each of its
//! values what the distribution columns of the one row are. So a statement about such a value is one about one
//! partition, which is looked up when it runs.
#![allow(unsafe_code)]

use pg::Report;
use pg::lists::list_of;
use pg::nodes::number_const;
use pgrx::pg_sys::{self, Node, Oid};

use super::column_pins::{ColumnPins, constant};
use super::keys::KeyPart;
use super::partition_key::{KeyColumn, hash_key};
use super::routed::Table;
use crate::cluster_map::{self, UniqueKey};

/// The table of a statement whose row a unique key fixes, if there is one.
pub struct Found(Option<(Table, Vec<KeyColumn>, Vec<KeyPart>)>);

impl Found {
    /// # Safety
    /// The statement of `pins` is still valid; `tables` are its own.
    pub unsafe fn among(tables: &[Table], pins: &ColumnPins<'_>) -> Result<Found, Report> {
        for table in tables {
            let columns = hash_key(table.relid)?;
            // SAFETY: the statement of `pins` is still valid; `tables` are its own.
            if let Some(keys) = unsafe { keys_by_unique_key(pins, table, &columns) }? {
                return Ok(Found(Some((*table, columns, keys))));
            }
        }
        Ok(Found(None))
    }

    /// The values of a table's distribution columns, if it is the table found or is joined to it on those columns.
    pub fn keys_of(
        &self,
        table: &Table,
        columns: &[KeyColumn],
        pins: &ColumnPins<'_>,
    ) -> Option<Vec<KeyPart>> {
        let (found, own, keys) = self.0.as_ref()?;
        let is_joined = || {
            own.len() == columns.len()
                && columns.iter().zip(own).all(|(column, own)| {
                    pins.equals(table.place, column, (found.place, own.attribute))
                })
        };
        (found.place == table.place || is_joined()).then(|| keys.clone())
    }
}

/// What the distribution columns of a table are fixed to by way of a unique key.
///
/// SAFETY: the statement of `pins` is still valid; `table` is one of its own, with the distribution columns `columns`.
unsafe fn keys_by_unique_key(
    pins: &ColumnPins<'_>,
    table: &Table,
    columns: &[KeyColumn],
) -> Result<Option<Vec<KeyPart>>, Report> {
    let Some(map) = cluster_map::map() else { return Ok(None) };
    for key in map.unique_keys(table.relid)? {
        let own = hash_key(key.kept_in)?;
        let value = |(column, attribute): (&KeyColumn, &i16)| {
            let column = KeyColumn { attribute: *attribute, ..*column };
            pins.value_of(table.place, &column).map(|found| found.value)
        };
        let values: Option<Vec<_>> = own.iter().zip(&key.columns).map(value).collect();
        if let Some(values) = values.filter(|values| values.len() == key.columns.len()) {
            let part = |(place, column)| {
                // SAFETY: `values` are expressions of the statement, which is still valid.
                unsafe { lookup_call(&key, place, &values, table.relid, column) }
            };
            return Ok((1..).zip(columns).map(part).collect());
        }
    }
    Ok(None)
}

/// A call that looks one distribution column up.
///
/// SAFETY: expressions of a statement, of which copies are made.
unsafe fn lookup_call(
    key: &UniqueKey,
    place: i32,
    values: &[*mut Node],
    relid: Oid,
    column: &KeyColumn,
) -> Option<KeyPart> {
    // SAFETY: expressions of a statement, of which copies are made; guarded calls that make nodes.
    unsafe {
        let which =
            [number_const(pg_sys::OIDOID, key.kept_in), number_const(pg_sys::INT4OID, place)];
        let copies = values.iter().map(|value| pg_sys::copyObjectImpl((*value).cast()).cast());
        let arguments = list_of(which.into_iter().chain(copies));
        let kind = pg_sys::getBaseType(pg_sys::get_atttype(relid, column.attribute));
        let call = pg_sys::makeFuncExpr(
            key.finder,
            kind,
            arguments,
            column.collation,
            pg_sys::InvalidOid,
            pg_sys::CoercionForm::COERCE_EXPLICIT_CALL,
        );
        let found = constant(call.cast(), column)?;
        Some(KeyPart { value: Some(found.value), function: found.function })
    }
}
