//! Expressions whose values would be different on another server.

use std::ptr::null_mut;

use pg::functions::oids_looked_up;
use pg::lists::cells;
use pg::nodes::relabeled;
use pgrx::pg_sys::{self, Node, NodeTag};

use crate::types::{base_type, find_within, is_builtin, names_an_object};

/// Why the node itself, apart from its arguments, has to be computed here. `is_whole`: it is no
/// part of a larger expression, so rows may be sorted or grouped by it.
///
/// # Safety
/// `node` is a valid expression.
#[allow(unsafe_code)]
pub unsafe fn differs_there(node: *mut Node, is_whole: bool) -> Option<&'static str> {
    const USES_OID: &str = "it uses the OID of an object, which differs there";
    // SAFETY: the caller's expression; casts follow the tags.
    unsafe {
        if depends_on_domain(node) {
            return Some(
                "it tells a domain from its base type, as which the value may arrive there",
            );
        }
        let is_name = |node: *mut Node| names_an_object(base_type(pg_sys::exprType(node), -1).0);
        let converts_oid = match (*node).type_ {
            NodeTag::T_Const => {
                let is_changed = is_changed_by_printing(&*node.cast::<pg_sys::Const>());
                return is_changed.then_some("it contains XML that would change on the way");
            }
            NodeTag::T_Param => return None,
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                let takes_name = || cells::<Node>(call.args).any(is_name);
                // The send function of a reg* type returns the OID, too.
                let returns_oid =
                    call.funcid == pg_sys::F_INT8_OID || call.funcresulttype == pg_sys::BYTEAOID;
                is_name(node) || returns_oid && takes_name() || !oids_looked_up(node).is_empty()
            }
            // Comparisons of reg* values convert them to `oid`, too.
            _ => relabeled(node).is_some_and(|value| is_name(node) != is_name(value)),
        };
        let is_sorted_by_oid =
            is_whole && find_within(pg_sys::exprType(node), &names_an_object).is_some();
        (converts_oid || is_sorted_by_oid).then_some(USES_OID)
    }
}

/// Whether the result would differ for arguments of their domains' base types. Arrays of arrays get another
/// dimension, and a user's polymorphic function can ask for the type.
///
/// # Safety
/// `node` is a valid expression.
#[allow(unsafe_code)]
unsafe fn depends_on_domain(node: *mut Node) -> bool {
    // SAFETY: casts follow the tags; a signature has `count` types.
    unsafe {
        let is_domain = |kind| pg_sys::get_typtype(kind) as u8 == pg_sys::TYPTYPE_DOMAIN;
        let (function, arguments) = match (*node).type_ {
            NodeTag::T_ArrayExpr | NodeTag::T_SubLink => {
                let element = pg_sys::get_element_type(pg_sys::exprType(node));
                return is_domain(element)
                    && pg_sys::get_base_element_type(element) != pg_sys::InvalidOid;
            }
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                (call.funcid, call.args)
            }
            NodeTag::T_OpExpr => {
                let call = &*node.cast::<pg_sys::OpExpr>();
                (pg_sys::get_opcode(call.opno), call.args)
            }
            _ => return false,
        };
        if is_builtin(function) {
            return false;
        }
        let (mut declared, mut count) = (null_mut(), 0);
        pg_sys::get_func_signature(function, &raw mut declared, &raw mut count);
        (0..count as usize).zip(cells::<Node>(arguments)).any(|(at, argument)| {
            let kind = pg_sys::exprType(argument);
            kind != *declared.add(at)
                && (is_domain(kind) || is_domain(pg_sys::get_element_type(kind)))
        })
    }
}

/// Whether printing may change a constant: the output of `xml` rewrites a declaration and drops a leading line break.
///
/// # Safety
/// The constant's value is a valid one of its type.
#[allow(unsafe_code)]
unsafe fn is_changed_by_printing(constant: &pg_sys::Const) -> bool {
    if constant.constisnull || constant.constbyval {
        return false;
    }
    if base_type(constant.consttype, -1).0 != pg_sys::XMLOID {
        return find_within(constant.consttype, &|it| it == pg_sys::XMLOID).is_some();
    }
    // SAFETY: `xml` is stored as `text` is; the guarded call returns a C string.
    let text = unsafe {
        std::ffi::CStr::from_ptr(pg_sys::text_to_cstring(constant.constvalue.cast_mut_ptr()))
    };
    matches!(text.to_bytes(), [b'<', b'?', ..] | [b'\n', ..])
}
