//! Nodes of PostgreSQL's trees.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, Node, NodeTag, Oid};

use crate::lists::cells;
use crate::walk::{Step, any, walk_expression, walk_tree};

/// Makes the external parameter `$number` with a type, modifier and collation.
pub fn parameter(number: i32, (kind, modifier, collation): (Oid, i32, Oid)) -> *mut pg_sys::Param {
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

/// Makes a constant of an integer or OID type.
pub fn number_const(kind: Oid, value: impl Into<pg_sys::Datum>) -> *mut Node {
    // SAFETY: the constant is marked as passed by value, so its datum is not copied or read as a pointer.
    unsafe {
        let length = pg_sys::get_typlen(kind).into();
        pg_sys::makeConst(kind, -1, pg_sys::InvalidOid, length, value.into(), false, true).cast()
    }
}

/// Makes a call of a function that uses no collation.
///
/// # Safety
/// `arguments` is a list of expressions that match the function, which returns `result`.
pub unsafe fn make_call(function: Oid, result: Oid, arguments: *mut pg_sys::List) -> *mut Node {
    let (none, form) = (pg_sys::InvalidOid, pg_sys::CoercionForm::COERCE_EXPLICIT_CALL);
    // SAFETY: the call only allocates a node in the current memory context.
    unsafe { pg_sys::makeFuncExpr(function, result, arguments, none, none, form).cast() }
}

/// How often `$number` stands in a query.
///
/// # Safety
/// `query` is valid and analysed.
pub unsafe fn mentions_of(query: *mut pg_sys::Query, number: i32) -> usize {
    let mut count = 0;
    // SAFETY: `query` is valid, and the walk passes its nodes.
    unsafe {
        walk_tree(query.cast(), |node, _| {
            count += usize::from(is_parameter(node, number));
            Step::Enter
        });
    }
    count
}

/// Whether a node is `$number`.
///
/// # Safety
/// `node` is valid.
pub unsafe fn is_parameter(node: *mut Node, number: i32) -> bool {
    let is_meant = |it: &pg_sys::Param| {
        it.paramkind == pg_sys::ParamKind::PARAM_EXTERN && it.paramid == number
    };
    // SAFETY: the cast follows the tag.
    unsafe { (*node).type_ == NodeTag::T_Param && is_meant(&*node.cast()) }
}

/// The type of an expression: OID, modifier and collation.
///
/// # Safety
/// `expression` is valid.
pub unsafe fn type_of(expression: *mut pg_sys::Node) -> (Oid, i32, Oid) {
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
    // SAFETY: `node` is valid; casts follow the tag.
    unsafe {
        walk_expression(node, |node, tag| {
            Step::found_if(match tag {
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
                NodeTag::T_FuncExpr => (*node.cast::<pg_sys::FuncExpr>()).funcretset,
                NodeTag::T_OpExpr => (*node.cast::<pg_sys::OpExpr>()).opretset,
                // A CASE's own test is computed with it.
                NodeTag::T_CaseExpr => !(*node.cast::<pg_sys::CaseExpr>()).arg.is_null(),
                _ => false,
            })
        })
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

/// A null of an expression's type.
///
/// # Safety
/// `expression` is valid.
pub unsafe fn null_like(expression: *mut Node) -> *mut Node {
    // SAFETY: `expression` is valid.
    unsafe {
        let (kind, modifier, collation) = type_of(expression);
        pg_sys::makeNullConst(kind, modifier, collation).cast()
    }
}

/// A reference to column `number` of range table entry `index`, with the type of an expression.
///
/// # Safety
/// `expression` is valid.
pub unsafe fn column_like(index: i32, number: i16, expression: *mut Node) -> *mut Node {
    // SAFETY: `expression` is valid.
    unsafe {
        let (kind, modifier, collation) = type_of(expression);
        pg_sys::makeVar(index, number, kind, modifier, collation, 0).cast()
    }
}

/// The argument of a cast that keeps the representation. The cast to a domain needs no RelabelType for that.
///
/// # Safety
/// `node` is valid.
pub unsafe fn relabeled(node: *mut Node) -> Option<*mut Node> {
    // SAFETY: each cast follows its tag.
    unsafe {
        match (*node).type_ {
            NodeTag::T_RelabelType => Some((*node.cast::<pg_sys::RelabelType>()).arg.cast()),
            NodeTag::T_CoerceToDomain => Some((*node.cast::<pg_sys::CoerceToDomain>()).arg.cast()),
            _ => None,
        }
    }
}

/// Whether a node has this tag, as `IsA()` says. Null has none.
///
/// # Safety
/// `node` is null or valid.
pub unsafe fn is_a(node: *const pg_sys::Node, tag: pg_sys::NodeTag) -> bool {
    // SAFETY: `node` is null or valid.
    unsafe { pg_sys::PgNode::is_a_ptr(node, tag) }
}
