//! What users have made of the objects that an expression names, where PostgreSQL records no dependencies.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::c_void;

use cluster::ddl::ObjectAddress;
use fdw::compat::TEXT_SEARCH_CONFIGURATIONS;
use pgrx::pg_sys::{Node, NodeTag, Oid};
use pgrx::prelude::*;

/// Adds the functions, operators, types, collations and text search configurations of an expression.
///
/// # Safety
/// `expression` is analysed.
pub unsafe fn add_used(expression: *mut Node, objects: &mut BTreeSet<ObjectAddress>) {
    // SAFETY: the caller's; the context has the type that the walker expects.
    unsafe { visit(expression, std::ptr::from_mut(objects).cast()) };
}

#[pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut Node, objects: *mut c_void) -> bool {
    use NodeTag::*;
    if node.is_null() {
        return false;
    }
    // SAFETY: PostgreSQL passes valid nodes, and the context of `add_used`; casts follow the tags.
    unsafe {
        let add = |catalog, object| add(objects, catalog, object);
        match (*node).type_ {
            T_OpExpr | T_DistinctExpr | T_NullIfExpr => {
                add(pg_sys::OperatorRelationId, (*node.cast::<pg_sys::OpExpr>()).opno);
            }
            T_ScalarArrayOpExpr => {
                add(pg_sys::OperatorRelationId, (*node.cast::<pg_sys::ScalarArrayOpExpr>()).opno);
            }
            T_CollateExpr => add(pg_sys::CollationRelationId, pg_sys::exprCollation(node)),
            T_CoerceToDomain | T_CoerceViaIO | T_ArrayCoerceExpr | T_RowExpr => {
                add(pg_sys::TypeRelationId, pg_sys::exprType(node));
            }
            T_Const => {
                let constant = &*node.cast::<pg_sys::Const>();
                add(pg_sys::TypeRelationId, constant.consttype);
                if constant.consttype == pg_sys::REGCONFIGOID && !constant.constisnull {
                    add(TEXT_SEARCH_CONFIGURATIONS, (constant.constvalue.value() as u32).into());
                }
            }
            _ => {}
        }
        pg_sys::check_functions_in_node(node, Some(add_function), objects);
        pg_sys::expression_tree_walker(node, Some(visit), objects)
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn add_function(function: Oid, objects: *mut c_void) -> bool {
    // SAFETY: the context is that of `add_used`.
    unsafe { add(objects, pg_sys::ProcedureRelationId, function) };
    false
}

/// SAFETY: `objects` points to the set of `add_used`.
unsafe fn add(objects: *mut c_void, catalog: Oid, object: Oid) {
    if object.to_u32() >= pg_sys::FirstNormalObjectId {
        // SAFETY: the caller's; nothing else refers to the set during the walk.
        let objects = unsafe { &mut *objects.cast::<BTreeSet<ObjectAddress>>() };
        objects.insert((catalog.to_u32(), object.to_u32()));
    }
}
