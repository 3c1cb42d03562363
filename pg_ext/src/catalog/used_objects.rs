//! Finds the user-defined objects that an expression uses, where PostgreSQL records no dependencies.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::c_void;

use cluster::ddl::ObjectAddress;
use fdw::{base_type, is_stored_as_oid};
use pg::Report;
use pg::compat::{CASTS, TEXT_SEARCH_CONFIGURATIONS};
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::pg_sys::{Node, NodeTag, Oid};
use pgrx::prelude::*;

use super::printable::stored_expressions;

/// Built-in functions that look up a cast for the type of an argument when they run, by the cast's target.
const CASTING: [(Oid, &str); 2] = [
    (pg_sys::JSONOID, "*to_json to_jsonb json_build_* jsonb_build_*"),
    (pg_sys::TEXTOID, "quote_literal quote_nullable anytextcat textanycat"),
];

/// The casts that built-in functions look up at run time in a table's constraints, defaults and the like.
pub fn casts_looked_up(rel: Oid) -> Result<BTreeSet<ObjectAddress>, Report> {
    let mut objects = BTreeSet::new();
    for expression in stored_expressions(rel)? {
        // SAFETY: stored expressions are analysed.
        unsafe { add_used(expression, &mut objects) };
    }
    objects.retain(|(catalog, _)| *catalog == CASTS.to_u32());
    Ok(objects)
}

/// Adds the functions, operators, casts, types, collations and text search configurations of an expression.
///
/// # Safety
/// `expression` is analysed.
pub unsafe fn add_used(expression: *mut Node, objects: &mut BTreeSet<ObjectAddress>) {
    // SAFETY: `expression` is analysed, and the context has the type that `visit` expects.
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
                let operation = &*node.cast::<pg_sys::OpExpr>();
                add(pg_sys::OperatorRelationId, operation.opno);
                add_casts(objects, operation.opfuncid, operation.args);
            }
            T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                add_casts(objects, call.funcid, call.args);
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

/// Adds the casts that a function looks up for its arguments and their parts.
///
/// SAFETY: `objects` points to the set of `add_used`, and `arguments` is a list of expressions.
unsafe fn add_casts(objects: *mut c_void, function: Oid, arguments: *mut pg_sys::List) {
    // SAFETY: `objects` is the set of `add_used`, `arguments` holds valid expressions, and the cast follows the tag.
    unsafe {
        let name = text_of(pg_sys::get_func_name(function));
        let Some((target, _)) = CASTING.iter().find(|(_, names)| is_among(names, &name)) else {
            return;
        };
        let add_cast =
            |source: Oid| add(objects, CASTS, pg_sys::get_cast_oid(source, *target, true));
        for argument in cells::<Node>(arguments) {
            if pgrx::is_a(argument, NodeTag::T_RowExpr) {
                add_casts(objects, function, (*argument.cast::<pg_sys::RowExpr>()).args);
            }
            fdw::all_within(pg_sys::exprType(argument)).into_iter().for_each(add_cast);
        }
    }
}

/// SAFETY: `objects` points to the set of `add_used`.
unsafe fn add(objects: *mut c_void, catalog: Oid, object: Oid) {
    if object.to_u32() >= pg_sys::FirstNormalObjectId {
        // SAFETY: `objects` points to the set of `add_used`, to which nothing else refers during the walk.
        let objects = unsafe { &mut *objects.cast::<BTreeSet<ObjectAddress>>() };
        objects.insert((catalog.to_u32(), object.to_u32()));
    }
}

/// Whether a name fits one of the patterns, which spaces separate.
pub fn is_among(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|it| match (it.strip_prefix('*'), it.strip_suffix('*')) {
        (Some(end), _) => name.ends_with(end),
        (_, Some(beginning)) => name.starts_with(beginning),
        _ => name == it,
    })
}

/// Whether a node casts between an integer or OID and a type that is stored as an OID.
///
/// SAFETY: `node` is a valid part of an expression.
pub unsafe fn casts_between_object_and_number(node: *mut Node) -> bool {
    use pg_sys::{INT2OID, INT4OID, INT8OID, OIDOID};
    // SAFETY: `node` is a valid expression, and each cast follows its tag.
    unsafe {
        let value: Option<*mut Node> = match (*node).type_ {
            NodeTag::T_RelabelType => Some((*node.cast::<pg_sys::RelabelType>()).arg.cast()),
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                let is_cast = call.funcid == pg_sys::F_INT8_OID
                    || call.funcformat != pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
                cells(call.args).next().filter(|_| is_cast)
            }
            _ => None,
        };
        value.is_some_and(|value| {
            let types = [value, node].map(|it| base_type(pg_sys::exprType(it), -1).0);
            types.into_iter().any(is_stored_as_oid)
                && types.iter().any(|it| [OIDOID, INT2OID, INT4OID, INT8OID].contains(it))
        })
    }
}
