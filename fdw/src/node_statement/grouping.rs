//! How rewritten queries group their rows.

use std::ptr::null_mut;

use pg::lists::cells;
use pg::nodes::make_node;
use pgrx::pg_sys::{self, Node, NodeTag, Query, SortGroupClause};

use super::query_checks::is_repeatable;
use crate::types::equality_operator;

/// Whether the type of an expression has an equality operator, which `json` and `point` lack.
///
/// # Safety
/// `expression` is valid.
#[allow(unsafe_code)]
pub unsafe fn has_equality(expression: *mut Node) -> bool {
    // SAFETY: `expression` is valid.
    equality_operator(unsafe { pg_sys::exprType(expression) }).is_some()
}

/// How to tell values of an expression apart, and to sort by them.
///
/// # Safety
/// `expression` is valid, and its type has an equality operator.
#[allow(unsafe_code)]
pub unsafe fn clause_for(expression: *mut Node) -> *mut SortGroupClause {
    // SAFETY: a valid expression; a node made here.
    unsafe {
        let clause: *mut SortGroupClause = make_node(NodeTag::T_SortGroupClause);
        pg_sys::get_sort_group_operators(
            pg_sys::exprType(expression),
            false,
            true,
            false,
            &raw mut (*clause).sortop,
            &raw mut (*clause).eqop,
            null_mut(),
            &raw mut (*clause).hashable,
        );
        clause
    }
}

/// Whether a condition of HAVING may be tested for each row instead, so that no group is computed that fails it.
///
/// # Safety
/// `condition` is a part of the HAVING of the valid `query`.
#[allow(unsafe_code)]
pub unsafe fn filters_rows(query: &Query, condition: *mut Node) -> bool {
    // SAFETY: the grouping clauses refer to the target list, and the functions only read.
    unsafe {
        // The condition might tell rows of one group apart by another collation.
        let is_exact = |key: *mut Node| match pg_sys::exprCollation(key) {
            pg_sys::InvalidOid => true,
            collation => pg_sys::get_collation_isdeterministic(collation),
        };
        !query.groupClause.is_null()
            && query.groupingSets.is_null()
            && is_repeatable(condition)
            && !pg_sys::contain_aggs_of_level(condition, 0)
            && cells(pg_sys::get_sortgrouplist_exprs(query.groupClause, query.targetList))
                .all(is_exact)
    }
}
