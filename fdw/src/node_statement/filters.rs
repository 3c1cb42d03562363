//! The conditions that a row of one entry of FROM must meet to have any effect on the result of its query.

use std::ptr::null_mut;

use pg::compat;
use pg::lists::cells;
use pg::nodes::{column_like, type_of};
use pg::walk::replace_nodes;
use pgrx::pg_sys::{self, JoinType, Node, NodeTag, OpExpr, Query};

use super::distinct::is_same_if_equal;
use super::query_checks::{is_repeatable, uses_outer_queries};
use crate::router::column_ref::OwnColumn;
use crate::router::merge::conjuncts;
use crate::router::security::is_always_there;
use crate::router::under_relabelling;
use crate::types::equality_operator;

/// Such conditions that read only the entry `index`, and may be tested twice. They include the values that the query
/// asks of columns that the entry is joined with.
///
/// # Safety
/// `query` is valid.
#[allow(unsafe_code)]
pub unsafe fn filters_of(query: *mut Query, index: u32) -> Vec<*mut Node> {
    // SAFETY: all conditions belong to `query`, and those with another column are copies.
    unsafe {
        // New references say nothing of the joins around the entry, so a condition can leave its query.
        let with_columns = |condition, number: &dyn Fn(OwnColumn) -> i16| {
            replace_nodes(condition, |node, _| {
                Some(column_like(index as i32, number(OwnColumn::of(node)?), node))
            })
        };
        let mut found = Vec::new();
        for condition in conditions_on(query, index) {
            if OwnColumn::all_in(condition).iter().all(|it| it.entry == index && it.is_ordinary()) {
                found.push(with_columns(condition, &|column| column.number));
            } else if let Some((own, other)) = equated(condition, index) {
                let theirs =
                    conditions_on(query, other.entry).into_iter().filter(|it| fixes(*it, other));
                found.extend(theirs.map(|it| with_columns(it, &|_| own.number)));
            }
        }
        found
    }
}

/// The operands of an equality that can merge a join, and the comparison itself.
///
/// SAFETY: `condition` is valid, and outlives the result.
#[allow(unsafe_code)]
unsafe fn equality<'a>(condition: *mut Node) -> Option<([*mut Node; 2], &'a OpExpr)> {
    // SAFETY: the cast follows the tag.
    unsafe {
        let comparison =
            pg::nodes::is_a(condition, NodeTag::T_OpExpr).then(|| &*condition.cast::<OpExpr>())?;
        let [left, right] = Vec::from_iter(cells::<Node>(comparison.args))[..] else { return None };
        pg_sys::op_mergejoinable(comparison.opno, pg_sys::exprType(left))
            .then_some(([left, right], comparison))
    }
}

/// Whether a condition equates a column with a value. PostgreSQL passes no other condition across a join, and another
/// might have a subquery compute a column for rows for which that fails.
///
/// SAFETY: `condition` is valid.
#[allow(unsafe_code)]
unsafe fn fixes(condition: *mut Node, column: OwnColumn) -> bool {
    // SAFETY: the operands of a valid condition are valid.
    unsafe {
        let is_column = |side: &*mut Node| OwnColumn::of(under_relabelling(*side)) == Some(column);
        OwnColumn::all_in(condition) == [column]
            && equality(condition).is_some_and(|(sides, _)| sides.iter().any(is_column))
    }
}

/// The column of the entry `index` and that of another entry, if a condition says that they have the very same value.
///
/// SAFETY: `condition` is valid.
#[allow(unsafe_code)]
unsafe fn equated(condition: *mut Node, index: u32) -> Option<(OwnColumn, OwnColumn)> {
    // SAFETY: the operands of a valid condition are valid.
    unsafe {
        let (sides, comparison) = equality(condition)?;
        let [left, right] = sides.map(|it| under_relabelling(it));
        let column = |side: *mut Node| OwnColumn::of(side).filter(|it| it.is_ordinary());
        let (one, other) = (column(left)?, column(right)?);
        let pair = [(one, other), (other, one)].into_iter().find(|it| it.0.entry == index)?;
        let is_same = equality_operator(pg_sys::exprType(sides[0])) == Some(comparison.opno)
            && is_same_if_equal(sides[0])
            && type_of(left) == type_of(right);
        is_same.then_some(pair)
    }
}

/// The conditions of WHERE and ON that read the entry `index` and filter its rows, without the names of joins.
///
/// SAFETY: `query` is valid.
#[allow(unsafe_code)]
unsafe fn conditions_on(query: *mut Query, index: u32) -> Vec<*mut Node> {
    // SAFETY: the join tree belongs to `query`.
    unsafe {
        // Before PostgreSQL 17 the ON of a MERGE stands in WHERE. Rows of the source that fail it are not dropped: they
        // match nothing.
        let keeps_unmatched =
            (*query).commandType == pg_sys::CmdType::CMD_MERGE && compat::inserts_unmatched(query);
        if keeps_unmatched || (*query).jointree.is_null() {
            return Vec::new();
        }
        conditions_within(query, (*query).jointree.cast(), index).into_iter().flatten().collect()
    }
}

/// Those of [`conditions_on`] that stand in a part of the join tree; `None` if the entry is not in that part.
///
/// SAFETY: `item` is a part of the join tree of the valid `query`.
#[allow(unsafe_code)]
unsafe fn conditions_within(
    query: *mut Query,
    item: *mut Node,
    index: u32,
) -> Option<Vec<*mut Node>> {
    // SAFETY: the casts follow the tags.
    unsafe {
        let (parts, conditions, unfiltered) = match (*item).type_ {
            NodeTag::T_FromExpr => {
                let from = &*item.cast::<pg_sys::FromExpr>();
                (cells(from.fromlist).collect(), from.quals, None)
            }
            NodeTag::T_JoinExpr => {
                let join = &*item.cast::<pg_sys::JoinExpr>();
                let sides = vec![join.larg, join.rarg];
                match join.jointype {
                    JoinType::JOIN_INNER => (sides, join.quals, None),
                    JoinType::JOIN_LEFT => (sides, join.quals, Some(join.larg)),
                    JoinType::JOIN_RIGHT => (sides, join.quals, Some(join.rarg)),
                    _ => (sides, null_mut(), None),
                }
            }
            _ => return is_always_there(item, index).then(Vec::new),
        };
        let (part, mut found) = parts
            .into_iter()
            .find_map(|part| Some((part, conditions_within(query, part, index)?)))?;
        if Some(part) != unfiltered {
            // An outer join puts nulls in the place of a row that was left out, and these must fail, too.
            let rejects_nulls =
                |it| pg_sys::bms_is_member(index as i32, pg_sys::find_nonnullable_rels(it));
            let all = conjuncts(conditions).into_iter().map(|it| compat::without_joins(query, it));
            found.extend(all.filter(|it| {
                !OwnColumn::numbers_in(*it, index).is_empty()
                    && is_repeatable(*it)
                    && !uses_outer_queries(*it)
                    && (is_always_there(part, index) || rejects_nulls(*it))
            }));
        }
        Some(found)
    }
}
