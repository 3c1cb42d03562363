//! LIMIT below an Append or MergeAppend.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::{Clause, Clauses};
use pg::nodes::{depends_on_rows, make_call, make_node, number_const};
use pgrx::pg_sys::{self, NodeTag};

use super::rescans::plan_writes;
use crate::deparse::Bound;

/// More rows than any table has, yet small enough that twice the value fits a bigint.
const ALL_ROWS: i64 = i64::MAX / 2;

/// The most rows of a relation that the query can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usable {
    /// `count + offset`.
    pub rows: Bound,
    /// Whether they must be the first rows by the query's ORDER BY; otherwise any rows will do.
    pub is_ordered: bool,
}

/// How many rows of a relation the query can use at most, if that is known.
///
/// The first `count + offset` rows of an Append, in whatever order is asked for,
/// are among the first `count + offset` rows of each of its children in the same
/// order. So each leaf may stop there if nothing between it and the LIMIT drops or
/// multiplies rows: the FROM clause is this relation, or the one relation (or UNION
/// ALL, or join of partitions) that it is part of; no grouping, window, DISTINCT,
/// set-returning function or set operation; no locking, which may skip rows; and no
/// condition on the rows that is evaluated here, for which the caller vouches. A
/// condition that does not depend on the rows lets all pass or none. A value that is
/// not known yet is sent as a parameter; core's own estimate of it may come from a value
/// that differs when the plan runs. In a statement that writes, whose scans must not
/// wait for values, only constants count.
///
/// # Safety
/// `rel` is a relation of `root`, whose base relations are set up.
pub unsafe fn usable_rows(
    root: *const pg_sys::PlannerInfo,
    rel: *const pg_sys::RelOptInfo,
) -> Option<Usable> {
    // SAFETY: `root` and `rel` belong to the planner and outlive this call.
    unsafe {
        let query = &*(*root).parse;
        let family = if (*rel).top_parent_relids.is_null() {
            (*rel).relids
        } else {
            (*rel).top_parent_relids
        };
        let passes_rows_on = query.groupClause.is_null()
            && query.havingQual.is_null()
            && !query.hasAggs
            && pg_sys::bms_equal(family, (*root).all_baserels);
        if passes_rows_on { bound(root) } else { None }
    }
}

/// How many complete groups the query can use at most, if that is known.
///
/// # Safety
/// `root` is being planned.
pub unsafe fn usable_groups(root: *const pg_sys::PlannerInfo) -> Option<Usable> {
    // SAFETY: `root` and its query belong to the planner and outlive this call.
    unsafe { bound(root) }
}

/// What LIMIT says of the rows that reach it, if what comes before passes on each
/// row of a relation or group.
unsafe fn bound(root: *const pg_sys::PlannerInfo) -> Option<Usable> {
    // SAFETY: `root` and its query belong to the planner and outlive this call.
    unsafe {
        let query = &*(*root).parse;
        let handled = [
            Clause::OrderBy,
            Clause::Limit,
            // These are computed apart from the relation.
            Clause::With,
            Clause::RecursiveWith,
            Clause::WritingWith,
            Clause::SubSelect,
            // The callers have checked that the relation returns the query's groups, if it has any.
            Clause::Aggregate,
            Clause::GroupBy,
            Clause::Having,
            Clause::FunctionalDependency,
            Clause::GroupEntry,
        ];
        let passes_rows_on = query.limitOption == pg_sys::LimitOption::LIMIT_OPTION_COUNT
            && Clauses::of_query(query).are_among(&handled)
            && (*root).rowMarks.is_null();
        if !passes_rows_on {
            return None;
        }
        let is_ordered = !query.sortClause.is_null();
        if query.limitCount.is_null() {
            return None;
        }
        let offset = match query.limitOffset.is_null() {
            true => Some(0),
            false => constant(query.limitOffset),
        };
        if let (Some(count), Some(offset)) = (constant(query.limitCount), offset) {
            let rows = count.checked_add(offset).filter(|n| *n >= 0)?;
            return Some(Usable { rows: Bound::Rows(rows), is_ordered });
        }
        if plan_writes(root) {
            return None;
        }
        let count = capped(query.limitCount)?;
        let rows = match query.limitOffset.is_null() {
            true => count,
            false => sum(count, capped(query.limitOffset)?),
        };
        Some(Usable { rows: Bound::Value(rows), is_ordered })
    }
}

/// Wraps a bigint that depends only on the client's parameters in `LEAST(…, ALL_ROWS)`. That also turns NULL, which
/// means no LIMIT or no OFFSET, into [`ALL_ROWS`].
unsafe fn capped(node: *mut pg_sys::Node) -> Option<*mut pg_sys::Node> {
    // SAFETY: `node` is a valid expression, and `least` is a zeroed node of the right size.
    unsafe {
        if pg_sys::exprType(node) != pg_sys::INT8OID
            || depends_on_rows(node)
            || pg_sys::contain_subplans(node)
            || pg_sys::contain_volatile_functions(node)
        {
            return None;
        }
        let all = number_const(pg_sys::INT8OID, ALL_ROWS);
        let least: *mut pg_sys::MinMaxExpr = make_node(NodeTag::T_MinMaxExpr);
        (*least).minmaxtype = pg_sys::INT8OID;
        (*least).op = pg_sys::MinMaxOp::IS_LEAST;
        let node = pg_sys::copyObjectImpl(node.cast());
        (*least).args = pg_sys::lappend(pg_sys::lappend(null_mut(), node), all.cast());
        (*least).location = -1;
        Some(least.cast())
    }
}

unsafe fn sum(a: *mut pg_sys::Node, b: *mut pg_sys::Node) -> *mut pg_sys::Node {
    // SAFETY: `a` and `b` are valid bigint expressions.
    unsafe {
        let arguments = pg_sys::lappend(pg_sys::lappend(null_mut(), a.cast()), b.cast());
        make_call(pg_sys::Oid::from(pg_sys::F_INT8PL), pg_sys::INT8OID, arguments)
    }
}

/// The value of a bigint constant that is not negative or NULL.
unsafe fn constant(node: *mut pg_sys::Node) -> Option<i64> {
    // SAFETY: null or a valid expression; the cast follows the tag.
    unsafe {
        if node.is_null() || (*node).type_ != NodeTag::T_Const {
            return None;
        }
        let c = &*node.cast::<pg_sys::Const>();
        let value = c.constvalue.value() as i64;
        (!c.constisnull && c.consttype == pg_sys::INT8OID && value >= 0).then_some(value)
    }
}
