//! Conversions to `varchar(n)`, `char(n)` and `bit(n)` that fail for a value which does not fit.
//!
//! SQL has no cast for them. PostgreSQL's printer leaves one out at the top of an assignment, where the other
//! node's parser puts it in again. Anywhere else it writes `::varchar(n)`, which cuts the value instead.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::pg_sys::{self, FuncExpr, Node, NodeTag};

use crate::lists::cells;
use crate::walk::{Step, walk_expression};

/// Whether an expression contains a length check, outside of its sub-selects.
///
/// # Safety
/// `expression` is null or valid.
pub unsafe fn has_length_check(expression: *mut Node) -> bool {
    // SAFETY: the expression is valid.
    unsafe { !all_in(expression).is_empty() }
}

/// Makes length checks print as calls of their functions. Those for the elements of an array have no such form, and
/// stay.
///
/// # Safety
/// `expression` is null or the caller's own copy.
pub unsafe fn spell_out_length_checks(expression: *mut Node) {
    // SAFETY: the calls are parts of that copy.
    unsafe {
        for call in all_in(expression) {
            let value = pg_sys::strip_implicit_coercions(call.cast());
            if !crate::nodes::is_a(value, NodeTag::T_CaseTestExpr) {
                (*call).funcformat = pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
            }
        }
    }
}

/// SAFETY: `expression` is null or valid.
unsafe fn all_in(expression: *mut Node) -> Vec<*mut FuncExpr> {
    let mut found: Vec<*mut FuncExpr> = Vec::new();
    // SAFETY: `expression` is null or valid, and a length check is a function call.
    unsafe {
        walk_expression(expression, |node, _| {
            found.extend(is_length_check(node).then(|| node.cast()));
            Step::Enter
        })
    };
    found
}

/// Whether the node itself is a length check.
///
/// # Safety
/// `node` is null or valid.
pub unsafe fn is_length_check(node: *mut Node) -> bool {
    // SAFETY: a length coercion is a FuncExpr or an ArrayCoerceExpr, and the third argument of the former, if it has
    // one, says whether the cast is explicit.
    unsafe {
        crate::nodes::is_a(node, NodeTag::T_FuncExpr)
            && pg_sys::exprIsLengthCoercion(node, null_mut())
            && cells::<Node>((*node.cast::<FuncExpr>()).args).nth(2).is_some_and(|is_explicit| {
                crate::nodes::is_a(is_explicit, NodeTag::T_Const)
                    && (*is_explicit.cast::<pg_sys::Const>()).constvalue.value() == 0
            })
    }
}
