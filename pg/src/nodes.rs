//! Nodes of PostgreSQL's trees.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pgrx::pg_sys::{self, Node, NodeTag};

use crate::lists::cells;
use crate::walk::{Step, any, walk_expression};

/// Makes the external parameter `$number` with a type, modifier and collation.
pub fn parameter(
    number: i32,
    (kind, modifier, collation): (pg_sys::Oid, i32, pg_sys::Oid),
) -> *mut pg_sys::Param {
    // SAFETY: a zeroed node of the right size and tag.
    unsafe {
        let parameter: *mut pg_sys::Param = pg_sys::palloc0(size_of::<pg_sys::Param>()).cast();
        (*parameter).xpr.type_ = pg_sys::NodeTag::T_Param;
        (*parameter).paramkind = pg_sys::ParamKind::PARAM_EXTERN;
        (*parameter).paramid = number;
        (*parameter).paramtype = kind;
        (*parameter).paramtypmod = modifier;
        (*parameter).paramcollid = collation;
        (*parameter).location = -1;
        parameter
    }
}

/// How often `$number` stands in a query.
///
/// # Safety
/// `query` is valid and analysed.
pub unsafe fn mentions_of(query: *mut pg_sys::Query, number: i32) -> usize {
    let mut mentions = Mentions { number, count: 0 };
    // SAFETY: the counter comes back as the context.
    unsafe { count_mentions(query.cast(), (&raw mut mentions).cast()) };
    mentions.count
}

struct Mentions {
    number: i32,
    count: usize,
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn count_mentions(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tags; `context` is the Mentions of the caller.
    unsafe {
        match (*node).type_ {
            NodeTag::T_Param => {
                let (parameter, mentions) =
                    (&*node.cast::<pg_sys::Param>(), &mut *context.cast::<Mentions>());
                let is_meant = parameter.paramkind == pg_sys::ParamKind::PARAM_EXTERN
                    && parameter.paramid == mentions.number;
                mentions.count += usize::from(is_meant);
                false
            }
            NodeTag::T_Query => {
                pg_sys::query_tree_walker(node.cast(), Some(count_mentions), context, 0)
            }
            _ => pg_sys::expression_tree_walker(node, Some(count_mentions), context),
        }
    }
}

/// The type of an expression: OID, modifier and collation.
///
/// # Safety
/// `expression` is valid.
pub unsafe fn type_of(expression: *mut pg_sys::Node) -> (pg_sys::Oid, i32, pg_sys::Oid) {
    // SAFETY: `expression` is a valid expression node.
    unsafe {
        (
            pg_sys::exprType(expression),
            pg_sys::exprTypmod(expression),
            pg_sys::exprCollation(expression),
        )
    }
}

/// The operand of a cast or a test for null, to which it makes no difference whether that is of a domain.
///
/// # Safety
/// `node` is a valid expression.
pub unsafe fn read_as_base_type(node: *mut Node) -> Option<*mut Node> {
    use pg_sys::CoercionForm::{COERCE_EXPLICIT_CAST, COERCE_IMPLICIT_CAST};
    // SAFETY: casts follow the tags.
    unsafe {
        match (*node).type_ {
            NodeTag::T_RelabelType => Some((*node.cast::<pg_sys::RelabelType>()).arg.cast()),
            NodeTag::T_CoerceViaIO => Some((*node.cast::<pg_sys::CoerceViaIO>()).arg.cast()),
            NodeTag::T_NullTest => Some((*node.cast::<pg_sys::NullTest>()).arg.cast()),
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                let is_cast =
                    matches!(call.funcformat, COERCE_EXPLICIT_CAST | COERCE_IMPLICIT_CAST);
                cells(call.args).next().filter(|_| is_cast)
            }
            _ => None,
        }
    }
}

/// Whether an expression can only be computed where the rows are.
///
/// # Safety
/// `node` is a valid expression of an analysed query.
pub unsafe fn depends_on_rows(node: *mut Node) -> bool {
    // SAFETY: `node` is valid, and the walker needs no context.
    unsafe { visit(node, std::ptr::null_mut()) }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tag.
    unsafe {
        match (*node).type_ {
            NodeTag::T_Const => false,
            NodeTag::T_Param => {
                (*node.cast::<pg_sys::Param>()).paramkind != pg_sys::ParamKind::PARAM_EXTERN
            }
            NodeTag::T_Var
            | NodeTag::T_Aggref
            | NodeTag::T_GroupingFunc
            | NodeTag::T_WindowFunc
            | NodeTag::T_SubLink
            | NodeTag::T_CurrentOfExpr
            | NodeTag::T_SetToDefault
            | NodeTag::T_CaseTestExpr
            | NodeTag::T_Query => true,
            NodeTag::T_FuncExpr if (*node.cast::<pg_sys::FuncExpr>()).funcretset => true,
            NodeTag::T_OpExpr if (*node.cast::<pg_sys::OpExpr>()).opretset => true,
            // A CASE's own test is computed with it.
            NodeTag::T_CaseExpr if !(*node.cast::<pg_sys::CaseExpr>()).arg.is_null() => true,
            _ => pg_sys::expression_tree_walker(node, Some(visit), context),
        }
    }
}

/// Whether an expression takes a value from a CASE or a cast of an array around it.
///
/// # Safety
/// `node` is a valid part of an expression.
pub unsafe fn has_placeholder(node: *mut Node) -> bool {
    // SAFETY: the node is valid, and casts follow the tags.
    unsafe {
        walk_expression(node, |node, tag| match tag {
            NodeTag::T_CaseTestExpr => Step::Found,
            NodeTag::T_ArrayCoerceExpr
                if has_placeholder((*node.cast::<pg_sys::ArrayCoerceExpr>()).arg.cast()) =>
            {
                Step::Found
            }
            NodeTag::T_CaseExpr | NodeTag::T_ArrayCoerceExpr => Step::Skip,
            _ => Step::Enter,
        })
    }
}

/// Whether an expression has a parameter in it.
///
/// # Safety
/// An expression, or null.
pub unsafe fn has_parameter(node: *mut Node) -> bool {
    // SAFETY: `node` is null or valid.
    unsafe { walk_expression(node, any(NodeTag::T_Param)) }
}

/// Allocates a zeroed node.
///
/// # Safety
/// `tag` is that of `T`.
pub unsafe fn make_node<T>(tag: NodeTag) -> *mut T {
    // SAFETY: zeroed memory of the node's size; every node begins with its tag.
    unsafe {
        let node = pg_sys::palloc0(size_of::<T>());
        (*node.cast::<Node>()).type_ = tag;
        node.cast()
    }
}
