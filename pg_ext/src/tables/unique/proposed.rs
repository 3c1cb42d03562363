//! What PostgreSQL computes and checks of a proposed row before it looks for a conflict.
//!
//! A row with a rival in another partition is left out or gets the rival's distribution columns, so PostgreSQL
//! never sees it as it was proposed.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use fdw::OwnColumn;
use pg::compat::{attributes, replace_columns};
use pg::lists::{cells, list_of};
use pgrx::PgRelation;
use pgrx::pg_sys::{FormData_pg_attribute, Node, NodeTag, Query, RangeTblEntry};
use pgrx::prelude::*;

use crate::transfer::checks_of;

/// The range table index that stored expressions give their table.
const STORED: u32 = 1;

/// The columns that a column's value is made of: itself, or those that it is generated from.
pub fn bases_of(table: &PgRelation, number: i16) -> Vec<i16> {
    // SAFETY: the descriptor of an open table.
    let columns = unsafe { attributes(pg::relation::entry(table).rd_att) };
    match columns.iter().find(|it| it.attnum == number).and_then(|it| generation(table, it)) {
        // SAFETY: an expression that PostgreSQL has read from its catalogue.
        Some(expression) => unsafe { OwnColumn::numbers_in(expression, STORED) },
        None => vec![number],
    }
}

fn generation(table: &PgRelation, column: &FormData_pg_attribute) -> Option<*mut Node> {
    // SAFETY: a column of an open table.
    (column.attgenerated != 0 && !column.attisdropped)
        .then(|| unsafe { pg_sys::build_column_default(table.as_ptr(), column.attnum.into()) })
}

/// The conditions that the table's constraints and INSERT policies set for a row whose columns `value_of`
/// gives. Those that read system columns are left out: the row is in no partition yet.
///
/// # Safety
/// `query` is a rewritten INSERT into `table`, its entry `target`; `value_of` makes valid expressions.
pub unsafe fn conditions(
    query: *mut Query,
    target: *mut RangeTblEntry,
    table: &PgRelation,
    value_of: impl Fn(&FormData_pg_attribute) -> *mut Node,
) -> Vec<*mut Node> {
    // SAFETY: `query` is a valid query tree; guarded calls that make nodes or copy them.
    unsafe {
        let columns: Vec<_> = attributes(pg::relation::entry(table).rd_att)
            .iter()
            .filter(|it| !it.attisdropped)
            .collect();
        let row = |value: &dyn Fn(&FormData_pg_attribute) -> *mut Node| {
            list_of(columns.iter().map(|column| {
                pg_sys::makeTargetEntry(value(column).cast(), column.attnum, null_mut(), false)
            }))
        };
        let applied = |expression, entry: u32, row| {
            let read = OwnColumn::numbers_in(expression, entry);
            let is_known = read.iter().all(|number| *number >= 0);
            is_known.then(|| replace_columns(expression, entry as i32, target, row, null_mut()))
        };
        let given = row(&value_of);
        let value = |column: &FormData_pg_attribute| match generation(table, column) {
            Some(expression) => applied(expression, STORED, given),
            None => Some(value_of(column)),
        };
        let whole = row(&|column| value(column).unwrap_or_else(|| value_of(column)));
        let not_null = columns.iter().filter(|it| it.attnotnull);
        let not_null = not_null.filter_map(|column| Some(is_not_null(value(column)?)));
        let checks = checks_of(table).into_iter().filter_map(|(_, it)| applied(it, STORED, whole));
        let policies = cells::<pg_sys::WithCheckOption>((*query).withCheckOptions)
            .filter(|it| (**it).kind == pg_sys::WCOKind::WCO_RLS_INSERT_CHECK)
            .filter_map(|it| applied((*it).qual, (*query).resultRelation as u32, whole));
        policies.chain(not_null).chain(checks.map(is_not_false)).collect()
    }
}

/// `value IS NOT NULL`, of the value itself also if it is a row.
pub fn is_not_null(value: *mut Node) -> *mut Node {
    // SAFETY: a zeroed node of the right size and tag.
    let mut test = unsafe { PgBox::<pg_sys::NullTest>::alloc_node(NodeTag::T_NullTest) };
    (test.arg, test.location) = (value.cast(), -1);
    test.nulltesttype = pg_sys::NullTestType::IS_NOT_NULL;
    test.into_pg().cast()
}

fn is_not_false(condition: *mut Node) -> *mut Node {
    // SAFETY: a zeroed node of the right size and tag.
    let mut test = unsafe { PgBox::<pg_sys::BooleanTest>::alloc_node(NodeTag::T_BooleanTest) };
    (test.arg, test.location) = (condition.cast(), -1);
    test.booltesttype = pg_sys::BoolTestType::IS_NOT_FALSE;
    test.into_pg().cast()
}
