//! Builds the clauses by which rewritten queries group their rows.

use std::ptr::null_mut;

use pg::nodes::make_node;
use pgrx::pg_sys::{self, Node, NodeTag, SortGroupClause};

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
