//! Finds the user-defined objects that an expression uses, where PostgreSQL records no dependencies.
#![allow(unsafe_code)]

use std::collections::BTreeSet;

use cluster::ddl::ObjectAddress;
use pg::Report;
use pg::compat::{CASTS, TEXT_SEARCH_CONFIGURATIONS};
use pg::functions::node_calls;
use pg::lists::cells;
use pg::strings::text_of;
use pg::walk::{Step, walk_expression};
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
    // SAFETY: `expression` is analysed, and the walk passes its nodes.
    unsafe { walk_expression(expression, |node, _| visit(node, objects)) };
}

unsafe fn visit(node: *mut Node, objects: &mut BTreeSet<ObjectAddress>) -> Step {
    use NodeTag::*;
    // SAFETY: `node` is valid; casts follow the tags.
    unsafe {
        let mut add_object = |catalog, object| add(objects, catalog, object);
        match (*node).type_ {
            T_OpExpr | T_DistinctExpr | T_NullIfExpr => {
                let operation = &*node.cast::<pg_sys::OpExpr>();
                add_object(pg_sys::OperatorRelationId, operation.opno);
                add_casts(objects, operation.opfuncid, operation.args);
            }
            T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                add_casts(objects, call.funcid, call.args);
            }
            T_ScalarArrayOpExpr => {
                add_object(
                    pg_sys::OperatorRelationId,
                    (*node.cast::<pg_sys::ScalarArrayOpExpr>()).opno,
                );
            }
            T_CollateExpr => add_object(pg_sys::CollationRelationId, pg_sys::exprCollation(node)),
            T_CoerceToDomain | T_CoerceViaIO | T_ArrayCoerceExpr | T_RowExpr => {
                add_object(pg_sys::TypeRelationId, pg_sys::exprType(node));
            }
            T_Const => {
                let constant = &*node.cast::<pg_sys::Const>();
                add_object(pg_sys::TypeRelationId, constant.consttype);
                if constant.consttype == pg_sys::REGCONFIGOID && !constant.constisnull {
                    add_object(
                        TEXT_SEARCH_CONFIGURATIONS,
                        (constant.constvalue.value() as u32).into(),
                    );
                }
            }
            _ => {}
        }
        node_calls(node, &mut |function| {
            add(objects, pg_sys::ProcedureRelationId, function);
            false
        });
        Step::Enter
    }
}

/// Adds the casts that a function looks up for its arguments and their parts.
///
/// SAFETY: `arguments` is a list of expressions.
unsafe fn add_casts(
    objects: &mut BTreeSet<ObjectAddress>,
    function: Oid,
    arguments: *mut pg_sys::List,
) {
    // SAFETY: `arguments` holds valid expressions, and the cast follows the tag.
    unsafe {
        let name = text_of(pg_sys::get_func_name(function));
        let Some((target, _)) = CASTING.iter().find(|(_, names)| is_among(names, &name)) else {
            return;
        };
        for argument in cells::<Node>(arguments) {
            if pg::nodes::is_a(argument, NodeTag::T_RowExpr) {
                add_casts(objects, function, (*argument.cast::<pg_sys::RowExpr>()).args);
            }
            for source in fdw::all_within(pg_sys::exprType(argument)) {
                add(objects, CASTS, pg_sys::get_cast_oid(source, *target, true));
            }
        }
    }
}

fn add(objects: &mut BTreeSet<ObjectAddress>, catalog: Oid, object: Oid) {
    if object.to_u32() >= pg_sys::FirstNormalObjectId {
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
