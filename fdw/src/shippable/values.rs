//! Expressions whose values would be different on another server.

use pgrx::pg_sys;
use pgrx::pg_sys::{Node, NodeTag};

use crate::backend::cells;
use crate::types::{base_type, find_within, names_an_object};

/// Why the node itself, apart from its arguments, has to be computed here. `is_whole`: it is no
/// part of a larger expression, so rows may be sorted or grouped by it.
///
/// # Safety
/// `node` is a valid expression.
#[allow(unsafe_code)]
pub unsafe fn differs_there(node: *mut Node, is_whole: bool) -> Option<&'static str> {
    const USES_OID: &str = "it uses the OID of an object, which differs there";
    // SAFETY: the caller's expression; casts follow the tags; guarded calls.
    unsafe {
        let is_name = |node: *mut Node| names_an_object(base_type(pg_sys::exprType(node), -1).0);
        let converts_oid = match (*node).type_ {
            NodeTag::T_Const => {
                let is_changed = is_changed_by_printing(&*node.cast::<pg_sys::Const>());
                return is_changed.then_some("it contains XML that would change on the way");
            }
            NodeTag::T_Param => return None,
            // Comparisons of reg* values convert them to `oid`, too.
            NodeTag::T_RelabelType => {
                is_name(node) != is_name((*node.cast::<pg_sys::RelabelType>()).arg.cast())
            }
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                match call.funcid {
                    pg_sys::F_INT8_OID => cells::<Node>(call.args).any(is_name),
                    _ => is_name(node),
                }
            }
            _ => false,
        };
        let is_sorted_by_oid =
            is_whole && find_within(pg_sys::exprType(node), &names_an_object).is_some();
        (converts_oid || is_sorted_by_oid).then_some(USES_OID)
    }
}

/// The output function of `xml` rewrites a declaration and drops a leading line break.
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
