//! Implicit casts in expressions that the planner has simplified.
//!
//! PostgreSQL's printer leaves an implicit cast out where the parser would put it in again: at the top, and below
//! another cast. That no longer holds once a function is inlined, a CASE folded or a domain removed.

use pg::length_checks::{has_length_check, is_length_check};
use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::CoercionForm::{
    COERCE_EXPLICIT_CALL, COERCE_EXPLICIT_CAST, COERCE_IMPLICIT_CAST,
};
use pgrx::pg_sys::{self, Node, NodeTag};

use crate::types::base_type;

/// Has every cast printed that may change a value or its comparisons.
///
/// # Safety
/// `expression` is the caller's own copy.
#[allow(unsafe_code)]
pub unsafe fn show_casts(expression: *mut Node) {
    // SAFETY: `expression` is the caller's own copy.
    unsafe { walk_expression(expression, |node, _| show(node, expression)) };
}

#[allow(unsafe_code)]
unsafe fn show(node: *mut Node, top: *mut Node) -> Step {
    // SAFETY: `node` is part of the caller's own copy; casts follow the tags.
    unsafe {
        // The operand of a simple CASE and the element of an array are not printed at all.
        if pg::nodes::is_a(pg_sys::strip_implicit_coercions(node), NodeTag::T_CaseTestExpr) {
            return Step::Skip;
        }
        let show_as = |form: &mut pg_sys::CoercionForm::Type, shown| {
            if *form == COERCE_IMPLICIT_CAST {
                *form = shown;
            }
        };
        match (*node).type_ {
            // A length check at the top is that of an assignment, which the other node repeats.
            NodeTag::T_FuncExpr if is_length_check(node) && node == top => {}
            NodeTag::T_FuncExpr => {
                let shown =
                    if is_length_check(node) { COERCE_EXPLICIT_CALL } else { COERCE_EXPLICIT_CAST };
                show_as(&mut (*node.cast::<pg_sys::FuncExpr>()).funcformat, shown);
            }
            NodeTag::T_CoerceViaIO => {
                show_as(
                    &mut (*node.cast::<pg_sys::CoerceViaIO>()).coerceformat,
                    COERCE_EXPLICIT_CAST,
                );
            }
            NodeTag::T_ArrayCoerceExpr => {
                let cast = &mut *node.cast::<pg_sys::ArrayCoerceExpr>();
                let element = cast.elemexpr.cast();
                // An explicit cast would cut the elements instead.
                if !has_length_check(element) {
                    show_as(&mut cast.coerceformat, COERCE_EXPLICIT_CAST);
                }
            }
            NodeTag::T_RelabelType => {
                let cast = &mut *node.cast::<pg_sys::RelabelType>();
                let types = [pg_sys::exprType(cast.arg.cast()), cast.resulttype];
                let [from, to] = types.map(|it| base_type(it, -1).0);
                let is_text = |it| [pg_sys::TEXTOID, pg_sys::VARCHAROID].contains(&it);
                let is_alike = from == to || is_text(from) && is_text(to);
                if !is_alike && pg_sys::get_typtype(to) as u8 != pg_sys::TYPTYPE_PSEUDO {
                    cast.resulttype = to;
                    show_as(&mut cast.relabelformat, COERCE_EXPLICIT_CAST);
                }
            }
            _ => {}
        }
        Step::Enter
    }
}
