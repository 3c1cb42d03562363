//! Subqueries whose result depends on the order in which they find their rows, as that of a LIMIT among ties does.
//!
//! The copies of a replicated table have different orders, so each node would get a result of its own.

use std::ffi::CStr;

use pg::compat::Clauses;
use pg::lists::cells;
use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{self, Aggref, NodeTag};

use super::levels::{Level, Levels};
use crate::shippable::is_extreme;
use crate::types::is_builtin;

/// Built-in aggregates, besides min and max, whose result does not depend on the order of the rows.
const UNORDERED: [&CStr; 3] = [c"count", c"sum", c"avg"];

/// The levels that pick rows by their order, for a result that all rows of the statement share.
/// `sharded` are the levels that name a sharded table.
///
/// # Safety
/// The statement is still valid.
#[allow(unsafe_code)]
pub unsafe fn picking_once(levels: &Levels, sharded: &[usize]) -> Vec<usize> {
    // SAFETY: the levels are of that statement.
    unsafe {
        let is_shared = |at: usize| {
            at != 0 && !levels.is_correlated(at) && !sharded.iter().any(|it| levels.reads(at, *it))
        };
        let picks = |level: &Level| {
            level.is_array
                || Clauses::of_query(&*level.query).picks_rows()
                || aggregates_by_order(&*level.query)
        };
        let picking = levels.iter().filter(|(_, level)| picks(level));
        picking.map(|(at, _)| at).filter(|at| levels.outwards(*at).any(is_shared)).collect()
    }
}

/// Whether a query has an aggregate whose result may depend on the order of its input.
///
/// # Safety
/// `query` is valid and analysed.
#[allow(unsafe_code)]
pub unsafe fn aggregates_by_order(query: &pg_sys::Query) -> bool {
    // SAFETY: the expressions of a query are valid, and the cast follows the tag.
    [query.targetList.cast(), query.havingQual].into_iter().any(|expression| unsafe {
        walk_expression(expression, |node, tag| match tag {
            NodeTag::T_Aggref if depends_on_order(&*node.cast()) => Step::Found,
            NodeTag::T_Aggref => Step::Skip,
            _ => Step::Enter,
        })
    })
}

/// Whether the result of an aggregate may depend on the order of its input.
#[allow(unsafe_code)]
unsafe fn depends_on_order(call: &Aggref) -> bool {
    // SAFETY: the call's arguments are TargetEntries, and the name of an existing function is a C string.
    unsafe {
        let is_unordered = is_builtin(call.aggfnoid)
            && UNORDERED.contains(&CStr::from_ptr(pg_sys::get_func_name(call.aggfnoid)));
        let is_settled = |argument: *mut pg_sys::TargetEntry| {
            (*argument).ressortgroupref != 0 || (*(*argument).expr).type_ == NodeTag::T_Const
        };
        let has_no_ties = !call.aggorder.is_null() && cells(call.args).all(is_settled);
        !has_no_ties && !is_unordered && !is_extreme(call.aggfnoid)
    }
}
