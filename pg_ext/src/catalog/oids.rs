//! Expressions that depend on the OID of an object, which is another number on each node.
#![allow(unsafe_code)]

use fdw::{base_type, is_stored_as_oid, names_an_object};
use pg::Report;
use pg::functions::oids_looked_up;
use pg::lists::cells;
use pg::nodes::relabeled;
use pg::walk::{Step, walk_expression, walk_tree};
use pgrx::pg_sys::{Node, NodeTag};
use pgrx::prelude::*;

/// The reason why an OID cannot be sent to another node.
pub const OTHER_OID: &str = "An object has another OID on each node.";

/// Refuses a node that takes a number for the OID of a user-defined object.
///
/// # Safety
/// `node` is a valid part of an expression.
pub unsafe fn check_number(node: *mut Node) -> Result<(), Report> {
    // SAFETY: `node` is valid, and so are its arguments.
    let of_user = unsafe {
        let cast = casts_between_object_and_number(node).then_some(node);
        let oids = oids_looked_up(node).into_iter().chain(cast).chain(compared_with_object(node));
        oids.filter_map(|it| oid_written_as_number(it)).find(|it| is_of_user(*it))
    };
    of_user.map_or(Ok(()), |oid| Err(written_as_number(oid)))
}

/// Refuses an expression with a `reg*` constant that `statement` gives as a number in quotes. Other nodes would read
/// that text as the OID of one of their own objects.
///
/// # Safety
/// `expression` is an analysed expression or query, or a list of them.
pub unsafe fn check_quoted(expression: *mut Node, statement: &str) -> Result<(), Report> {
    let mut quoted = None;
    // SAFETY: the walk passes valid nodes, and the cast follows the tag; `reg*` values are passed by value.
    unsafe {
        walk_tree(expression, |node, tag| {
            if tag == NodeTag::T_Const && names_an_object(base_type(pg_sys::exprType(node), -1).0) {
                quoted = Some((*node.cast::<pg_sys::Const>()).constvalue.value() as u32)
                    .filter(|oid| is_of_user(*oid) && statement.contains(&format!("'{oid}'")));
            }
            Step::found_if(quoted.is_some())
        });
    }
    quoted.map_or(Ok(()), |oid| Err(written_as_number(oid)))
}

/// Refuses the expression of a generated column if its value would contain an OID, or an object that a number stands
/// for. Comparisons and lookups cast `reg*` values too, and have the same result on every node.
///
/// # Safety
/// `expression` is analysed.
pub unsafe fn check_generation(column: &str, expression: *mut Node) -> Result<(), Report> {
    use NodeTag::{T_DistinctExpr, T_OpExpr, T_ScalarArrayOpExpr};
    // SAFETY: the walk passes valid nodes, and those of these tags have a type.
    let has_cast = unsafe {
        walk_expression(expression, |node, tag| {
            let compares = matches!(tag, T_DistinctExpr | T_OpExpr | T_ScalarArrayOpExpr)
                && pg_sys::exprType(node) == pg_sys::BOOLOID;
            let is_builtin = oid_written_as_number(node).is_some_and(|oid| !is_of_user(oid));
            // `tableoid` is an OID of the node that computes the value.
            let is_own = relabeled(node).is_some_and(|it| {
                pg::nodes::is_a(it, NodeTag::T_Var) && (*it.cast::<pg_sys::Var>()).varattno < 0
            });
            // NULLIF returns its first operand as the `oid` that it has compared.
            let is_cast_back =
                relabeled(node).is_some_and(|it| !compared_with_object(it).is_empty());
            match compares
                || is_builtin
                || is_own
                || is_cast_back
                || !oids_looked_up(node).is_empty()
            {
                true => Step::Skip,
                false => Step::found_if(casts_between_object_and_number(node)),
            }
        })
    };
    if !has_cast {
        return Ok(());
    }
    Err(Report::not_supported(format!(
        "cannot generate column \"{column}\" from an OID on several nodes"
    ))
    .detail(OTHER_OID)
    .hint("Keep the value in a reg* type, and cast it in queries."))
}

/// Whether a built-in function would look up an OID that may be that of a user-defined object. On another node it would
/// find no object or a wrong one.
///
/// # Safety
/// `expression` is analysed.
pub unsafe fn looks_up_oid(expression: *mut Node) -> bool {
    // SAFETY: `expression` is valid, and the walk passes its nodes.
    unsafe {
        let may_differ = |it| oid_written_as_number(it).is_none_or(is_of_user);
        walk_expression(expression, |node, _| {
            Step::found_if(oids_looked_up(node).into_iter().any(may_differ))
        })
    }
}

/// Whether a node casts between an integer or OID and a type that is stored as an OID.
///
/// # Safety
/// `node` is a valid part of an expression.
pub unsafe fn casts_between_object_and_number(node: *mut Node) -> bool {
    use pg_sys::{INT2OID, INT4OID, INT8OID, OIDOID};
    // SAFETY: `node` is a valid expression, and each cast follows its tag.
    unsafe {
        let value: Option<*mut Node> = match (*node).type_ {
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                let is_cast = call.funcid == pg_sys::F_INT8_OID
                    || call.funcformat != pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
                cells(call.args).next().filter(|_| is_cast)
            }
            _ => relabeled(node),
        };
        value.is_some_and(|value| {
            let types = [value, node].map(|it| base_type(pg_sys::exprType(it), -1).0);
            types.into_iter().any(is_stored_as_oid)
                && types.iter().any(|it| [OIDOID, INT2OID, INT4OID, INT8OID].contains(it))
        })
    }
}

/// The value of a constant of type `integer` or `oid`, which may be cast to a type with the same representation.
///
/// SAFETY: `expression` is valid.
unsafe fn oid_written_as_number(mut expression: *mut Node) -> Option<u32> {
    // SAFETY: casts follow the tags; both types are passed by value.
    unsafe {
        while let Some(value) = relabeled(expression) {
            expression = value;
        }
        let constant = pg::nodes::is_a(expression, NodeTag::T_Const)
            .then(|| &*expression.cast::<pg_sys::Const>())?;
        let is_number = [pg_sys::INT4OID, pg_sys::OIDOID].contains(&constant.consttype);
        (is_number && !constant.constisnull).then_some(constant.constvalue.value() as u32)
    }
}

/// The operands of an operator that takes a `reg*` value for a number, as all comparisons of such values do.
///
/// SAFETY: `node` is valid.
unsafe fn compared_with_object(node: *mut Node) -> Vec<*mut Node> {
    // SAFETY: the nodes of these tags are OpExprs, and operands are expressions.
    unsafe {
        if !matches!(
            (*node).type_,
            NodeTag::T_DistinctExpr | NodeTag::T_NullIfExpr | NodeTag::T_OpExpr
        ) {
            return Vec::new();
        }
        let operands: Vec<_> = cells((*node.cast::<pg_sys::OpExpr>()).args).collect();
        let has_object = operands.iter().any(|it| casts_between_object_and_number(*it));
        if has_object { operands } else { Vec::new() }
    }
}

fn is_of_user(oid: u32) -> bool {
    oid >= pg_sys::FirstNormalObjectId
}

fn written_as_number(oid: u32) -> Report {
    Report::not_supported(format!("cannot send a definition with OID {oid} to other nodes"))
        .detail(OTHER_OID)
        .hint("Refer to the object by its name, as in 'name'::regclass.")
}
