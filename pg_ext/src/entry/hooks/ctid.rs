//! Refuses statements that identify rows of a sharded table by their ctid alone.
//!
//! Each partition has a row at the same ctid. So `DELETE … WHERE ctid IN (SELECT ctid … LIMIT 100)`, the usual way to
//! delete in batches, would delete rows that the sub-select has not chosen.

use std::collections::BTreeSet;
use std::ffi::c_void;
use std::iter::successors;
use std::ptr::null_mut;

use fdw::router::{ColumnRef, Levels, hash_key, same_for_all_rows, under_relabelling};
use pg::lists::{cells, entry_at, list_of};
use pg::{Report, syscache};
use pgrx::pg_sys::{Node, NodeTag, Oid};
use pgrx::prelude::*;

use crate::catalog::ranges::range_column;
use crate::catalog::registry;

const CTID: i16 = pg_sys::SelfItemPointerAttributeNumber as i16;
const TABLEOID: i16 = pg_sys::TableOidAttributeNumber as i16;

/// An expression around a comparison that bears on what the comparison says about a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// An argument of OR or NOT.
    Branch(*mut Node),
    SubSelect(*mut Node),
    Comparison(*mut Node),
}

/// A column of the query as one operand of a comparison. Tables are known by their index in the range table.
struct Operand {
    table: u32,
    column: i16,
    operator: Oid,
    /// The enclosing scopes, outermost first.
    scopes: Vec<Scope>,
    /// How many sub-selects enclose the comparison.
    depth: u32,
    other: *mut Node,
}

/// What the conditions of one query compare.
#[derive(Default)]
struct Comparisons {
    /// How many sub-selects deep the walk is.
    depth: u32,
    /// The scopes that enclose the current node.
    scopes: Vec<Scope>,
    /// Comparisons of a ctid, other than with the bound of a range.
    of_ctid: Vec<Operand>,
    others: Vec<Operand>,
}

/// Checks all levels of a query. A ctid may be compared beside an equality of `tableoid` or of all columns that
/// decide the partition, unless its table has ranges. `is_routed`: the router has found that the query reads one hash partition of each table.
///
/// # Safety
/// `query` is valid and rewritten.
#[allow(unsafe_code)]
pub unsafe fn check_comparisons(
    query: *mut pg_sys::Query,
    is_routed: bool,
) -> Result<(), pg::Error> {
    // SAFETY: the query outlives its levels, and columns name entries of their range tables.
    unsafe {
        for (_, level) in Levels::of(query).iter() {
            let mut found = Comparisons::default();
            pg_sys::query_tree_walker(level.query, Some(visit), (&raw mut found).cast(), 0);
            let table_of = |operand: &Operand| {
                let entry = entry_at((*level.query).rtable, operand.table);
                (*entry).relid
            };
            let of_any_ctid =
                found.of_ctid.iter().chain(&found.others).filter(|it| it.column == CTID);
            for table in of_any_ctid.map(table_of) {
                if range_column(table)?.is_some() {
                    return Err(has_ranges(&syscache::relation_name(table)).into());
                }
            }
            for ctid in &found.of_ctid {
                let table = table_of(ctid);
                let is_equated =
                    |column| found.others.iter().any(|it| it.column == column && it.narrows(ctid));
                if !is_routed
                    && !is_equated(TABLEOID)
                    && has_several_partitions(table)?
                    && !hash_key(table)?.iter().all(|key| is_equated(key.attribute))
                {
                    return Err(ambiguous(&syscache::relation_name(table)).into());
                }
            }
        }
    }
    Ok(())
}

fn has_several_partitions(table: Oid) -> Result<bool, Report> {
    let registry = registry()?;
    let placement = registry.table_of(table).and_then(|it| registry.placement(it.group_id));
    Ok(placement.is_some_and(|nodes| nodes.len() > 1))
}

fn ambiguous(table: &str) -> Report {
    Report::not_supported(format!("ctid does not identify a row of sharded table \"{table}\""))
        .detail("Each partition can have a row with the same ctid.")
        .hint("Use the primary key, or compare (tableoid, ctid).")
}

/// Other nodes give the ctid of such a table in a form that only their session understands: see `tables::range_ctids`.
fn has_ranges(table: &str) -> Report {
    ambiguous(table)
        .detail("The table has ranges, and neither ctid nor tableoid identifies the range of a row on another node.")
        .hint("Use the primary key.")
}

#[allow(unsafe_code)]
impl Operand {
    /// Whether this is an equality that holds wherever the comparison of a ctid counts, with a value that is the same
    /// for all rows or comes with the other ctid.
    fn narrows(&self, ctid: &Operand) -> bool {
        let common = self.scopes.iter().zip(&ctid.scopes).take_while(|(a, b)| a == b).count();
        let own = &self.scopes[common..];
        if self.table != ctid.table
            || own.iter().any(|it| matches!(it, Scope::Branch(_)))
            // Within one comparison of rows, the other fields decide between equal ctids.
            || syscache::operator_name(self.operator) != "=" && self.scopes != ctid.scopes
        {
            return false;
        }
        ctid.origin().is_some_and(|origin| self.scopes.contains(origin))
            || !own.iter().any(|it| matches!(it, Scope::SubSelect(_)))
                && self.sources().is_subset(&ctid.sources())
    }

    /// The scope in which the other operand is computed.
    fn origin(&self) -> Option<&Scope> {
        // SAFETY: `other` is an expression of the query, and the cast follows its tag.
        let is_of_sub_select = unsafe {
            (*self.other).type_ == NodeTag::T_Param
                && (*self.other.cast::<pg_sys::Param>()).paramkind
                    == pg_sys::ParamKind::PARAM_SUBLINK
        };
        self.scopes.iter().rfind(|it| !is_of_sub_select || matches!(it, Scope::SubSelect(_)))
    }

    /// The range table entries that the other operand reads, each with the depth of its query.
    fn sources(&self) -> BTreeSet<(u32, i32)> {
        let at_depth = |depth: u32| {
            // SAFETY: the planner's state is needed only for placeholders, which no query has before planning.
            let entries = unsafe {
                pg_sys::pull_varnos_of_level(null_mut(), self.other, (self.depth - depth) as i32)
            };
            // SAFETY: the set that was just made.
            let next = move |last: &i32| {
                Some(unsafe { pg_sys::bms_next_member(entries, *last) }).filter(|it| *it >= 0)
            };
            successors(next(&-1), next).map(move |entry| (depth, entry))
        };
        (0..=self.depth).flat_map(at_depth).collect()
    }
}

impl Comparisons {
    /// `is_list`: the second operand is an array, whose values may belong to several partitions.
    ///
    /// SAFETY: `operands` are the arguments of the operator in an analysed query.
    #[allow(unsafe_code)]
    unsafe fn record(&mut self, operator: Oid, operands: *mut pg_sys::List, is_list: bool) {
        // SAFETY: the list holds expressions.
        unsafe {
            let is_bound_of_range = || {
                ["<", "<=", ">", ">="].contains(&syscache::operator_name(operator).as_str())
                    && cells(operands).any(|it| same_for_all_rows(it))
            };
            let mut sides = cells::<Node>(operands);
            let (Some(left), Some(right)) = (sides.next(), sides.next()) else { return };
            for (side, other) in [(left, right), (right, left)] {
                let column =
                    ColumnRef::of(under_relabelling(side)).and_then(|it| it.at(self.depth));
                let Some((table, column)) = column.map(|it| (it.entry, it.number)) else {
                    continue;
                };
                let operand = Operand {
                    table,
                    column,
                    operator,
                    scopes: self.scopes.clone(),
                    depth: self.depth,
                    other,
                };
                if column == CTID && !is_bound_of_range() {
                    self.of_ctid.push(operand);
                } else if !is_list {
                    self.others.push(operand);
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
            Some(NodeTag::T_BoolExpr)
                if (*node.cast::<pg_sys::BoolExpr>()).boolop != pg_sys::BoolExprType::AND_EXPR =>
            {
                // This recursion bypasses PostgreSQL's walker, which checks the stack.
                pg_sys::check_stack_depth();
                for branch in cells((*node.cast::<pg_sys::BoolExpr>()).args) {
                    (*found).scopes.push(Scope::Branch(branch));
                    visit(branch, context);
                    (*found).scopes.pop();
                }
                return false;
            }
            Some(NodeTag::T_SubLink) => (*found).scopes.push(Scope::SubSelect(node)),
            Some(NodeTag::T_OpExpr | NodeTag::T_DistinctExpr) => {
                let comparison = &*node.cast::<pg_sys::OpExpr>();
                (*found).scopes.push(Scope::Comparison(node));
                (*found).record(comparison.opno, comparison.args, false);
            }
            Some(NodeTag::T_ScalarArrayOpExpr) => {
                let comparison = &*node.cast::<pg_sys::ScalarArrayOpExpr>();
                (*found).scopes.push(Scope::Comparison(node));
                (*found).record(comparison.opno, comparison.args, true);
            }
            Some(NodeTag::T_RowCompareExpr) => {
                let comparison = &*node.cast::<pg_sys::RowCompareExpr>();
                (*found).scopes.push(Scope::Comparison(node));
                let fields = cells::<Node>(comparison.largs).zip(cells(comparison.rargs));
                for (at, (left, right)) in (0..).zip(fields) {
                    (*found).record(
                        pg_sys::list_nth_oid(comparison.opnos, at),
                        list_of([left, right]),
                        false,
                    );
                }
            }
            Some(_) => return pg_sys::expression_tree_walker(node, Some(visit), context),
        }
        pg_sys::expression_tree_walker(node, Some(visit), context);
        (*found).scopes.pop();
        false
    }
}
