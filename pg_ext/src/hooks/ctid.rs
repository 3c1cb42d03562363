//! Refuses statements that identify rows of a sharded table by their ctid alone.
//!
//! Each partition has a row at the same ctid. So `DELETE … WHERE ctid IN (SELECT ctid … LIMIT 100)`, the usual way to
//! delete in batches, would delete rows that the sub-select has not chosen.

use std::collections::BTreeSet;
use std::ffi::c_void;

use fdw::router::{ColumnRef, Levels, hash_key, same_for_all_rows, under_relabelling};
use pgrx::pg_sys::{AsPgCStr, Node, NodeTag, Oid};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::lists::{elements, text};
use crate::report::Report;
use crate::subparts::range_column;

const CTID: i16 = pg_sys::SelfItemPointerAttributeNumber as i16;
const TABLEOID: i16 = pg_sys::TableOidAttributeNumber as i16;

/// What the conditions of one query compare. Tables are known by their index in its range table.
#[derive(Default)]
struct Comparisons {
    /// How many sub-selects deep the walk is.
    depth: u32,
    /// The tables whose ctid is compared, other than with the bound of a range.
    by_ctid: BTreeSet<u32>,
    /// Each operator, with the table and number of a column that is its operand.
    operands: Vec<(Oid, u32, i16)>,
}

/// Checks all levels of a query. A ctid may be compared beside an equality of `tableoid` or of all columns that
/// decide the partition.
///
/// # Safety
/// `query` is valid and rewritten.
#[allow(unsafe_code)]
pub unsafe fn check_comparisons(query: *mut pg_sys::Query) -> Result<(), fdw::Error> {
    // SAFETY: the query outlives its levels, and columns name entries of their range tables.
    unsafe {
        for (_, level) in Levels::of(query).iter() {
            let mut found = Comparisons::default();
            pg_sys::query_tree_walker(level.query, Some(visit), (&raw mut found).cast(), 0);
            for index in &found.by_ctid {
                let entry = pg_sys::list_nth((*level.query).rtable, *index as i32 - 1);
                let table = (*entry.cast::<pg_sys::RangeTblEntry>()).relid;
                let is_equated = |column| found.is_equated(*index, column);
                if !is_equated(TABLEOID) && !partition_columns(table)?.into_iter().all(is_equated) {
                    return Err(ambiguous(&text(pg_sys::get_rel_name(table))).into());
                }
            }
        }
    }
    Ok(())
}

/// The columns that decide in which partition, and in which range of it, a row of a sharded table is.
#[allow(unsafe_code)]
fn partition_columns(table: Oid) -> Result<Vec<i16>, fdw::Error> {
    // SAFETY: guarded look-ups for a table that the query has locked.
    unsafe {
        let range = range_column(table)?.map(|name| pg_sys::get_attnum(table, name.as_pg_cstr()));
        let mut columns = Vec::from_iter(range);
        if has_several_partitions(table)? {
            columns.extend(hash_key(table)?.iter().map(|key| key.attribute));
        }
        Ok(columns)
    }
}

fn has_several_partitions(table: Oid) -> Result<bool, Report> {
    let registry = registry()?;
    let placement = registry.table_of(table).and_then(|it| registry.placement(it.group_id));
    Ok(placement.is_some_and(|nodes| nodes.len() > 1))
}

fn ambiguous(table: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("ctid does not identify a row of sharded table \"{table}\""),
    )
    .detail("Each partition can have a row with the same ctid.")
    .hint("Use the primary key, or compare (tableoid, ctid).")
}

#[allow(unsafe_code)]
fn operator_name(operator: Oid) -> String {
    // SAFETY: a guarded look-up of an operator that the query uses.
    unsafe { text(pg_sys::get_opname(operator)) }
}

impl Comparisons {
    fn is_equated(&self, table: u32, column: i16) -> bool {
        self.operands.iter().any(|it| (it.1, it.2) == (table, column) && operator_name(it.0) == "=")
    }

    /// `is_list`: the second operand is an array, whose values may belong to several partitions.
    ///
    /// SAFETY: `operands` are the arguments of the operator in an analysed query.
    #[allow(unsafe_code)]
    unsafe fn note(&mut self, operator: Oid, operands: *mut pg_sys::List, is_list: bool) {
        // SAFETY: the list holds expressions.
        unsafe {
            let is_bound_of_range = || {
                ["<", "<=", ">", ">="].contains(&operator_name(operator).as_str())
                    && elements(operands).any(|it| same_for_all_rows(it))
            };
            let columns = elements(operands).filter_map(|it| ColumnRef::of(under_relabelling(it)));
            for column in columns.filter_map(|it| it.at(self.depth)) {
                if column.number == CTID && !is_bound_of_range() {
                    self.by_ctid.insert(column.entry);
                } else if !is_list {
                    self.operands.push((operator, column.entry, column.number));
                }
            }
        }
    }
}

#[allow(unsafe_code)]
#[pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut Node, context: *mut c_void) -> bool {
    let found = context.cast::<Comparisons>();
    // SAFETY: casts follow the tags, and no reference to the comparisons lives across a call of a walker.
    unsafe {
        match node.as_ref().map(|node| node.type_) {
            None => return false,
            Some(NodeTag::T_Query) => {
                (*found).depth += 1;
                pg_sys::query_tree_walker(node.cast(), Some(visit), context, 0);
                (*found).depth -= 1;
                return false;
            }
            Some(NodeTag::T_OpExpr | NodeTag::T_DistinctExpr) => {
                let comparison = &*node.cast::<pg_sys::OpExpr>();
                (*found).note(comparison.opno, comparison.args, false);
            }
            Some(NodeTag::T_ScalarArrayOpExpr) => {
                let comparison = &*node.cast::<pg_sys::ScalarArrayOpExpr>();
                (*found).note(comparison.opno, comparison.args, true);
            }
            Some(_) => {}
        }
        pg_sys::expression_tree_walker(node, Some(visit), context)
    }
}
