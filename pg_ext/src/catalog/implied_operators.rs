//! The equality operators that IS DISTINCT FROM, NULLIF, a simple CASE and USING imply.
//!
//! A printed definition cannot name them, so they are looked up again: in `pg_catalog`, in `public` and in the schemas
//! of extensions (see [`super::printed`]).

use fdw::{base_type, is_builtin};
use pg::lists::cells;
use pg::strings::text_of;
use pg::{Report, syscache};
use pgrx::pg_sys::{Node, NodeTag, OpExpr};
use pgrx::prelude::*;

use super::queries;

/// Refuses a node that implies an operator for which its printed text could get another one.
///
/// # Safety
/// `node` is null, or valid and analysed.
#[allow(unsafe_code)]
pub unsafe fn check_implied_operators(node: *mut Node) -> Result<(), Report> {
    // SAFETY: casts follow the tags, and the first two kinds of nodes have the layout of an OpExpr.
    unsafe {
        match node.as_ref().map(|it| it.type_) {
            Some(NodeTag::T_DistinctExpr | NodeTag::T_NullIfExpr) => {
                check_schema((*node.cast::<OpExpr>()).opno)
            }
            Some(NodeTag::T_CaseExpr) if !(*node.cast::<pg_sys::CaseExpr>()).arg.is_null() => {
                cells::<pg_sys::CaseWhen>((*node.cast::<pg_sys::CaseExpr>()).args)
                    .try_for_each(|when| check_comparisons((*when).expr.cast()))
            }
            Some(NodeTag::T_JoinExpr)
                if !(*node.cast::<pg_sys::JoinExpr>()).usingClause.is_null() =>
            {
                check_comparisons((*node.cast::<pg_sys::JoinExpr>()).quals)
            }
            _ => Ok(()),
        }
    }
}

/// Checks comparisons whose operands are printed without their implicit casts.
///
/// SAFETY: `node` is null, or a valid expression.
#[allow(unsafe_code)]
unsafe fn check_comparisons(node: *mut Node) -> Result<(), Report> {
    // SAFETY: casts follow the tags, and the operands are valid expressions.
    unsafe {
        if pg::nodes::is_a(node, NodeTag::T_BoolExpr) {
            return cells((*node.cast::<pg_sys::BoolExpr>()).args)
                .try_for_each(|it| check_comparisons(it));
        }
        if !pg::nodes::is_a(node, NodeTag::T_OpExpr) {
            return Ok(());
        }
        let comparison = &*node.cast::<OpExpr>();
        // Two values of `citext` were compared as `text`, because the type's own operator was not in the search path.
        let was_converted = |operand: *mut Node| {
            let (own, _) =
                base_type(pg_sys::exprType(pg_sys::strip_implicit_coercions(operand)), -1);
            !is_builtin(own)
                && syscache::type_kind(own) == pg_sys::TYPTYPE_BASE
                && is_builtin(pg_sys::exprType(operand))
        };
        if cells(comparison.args).all(was_converted) {
            return Err(refusal(comparison.opno));
        }
        check_schema(comparison.opno)
    }
}

/// Refuses an operator that the lookup would not find first.
fn check_schema(operator: pg_sys::Oid) -> Result<(), Report> {
    const IS_FOUND: &str = "
        SELECT (o.oprnamespace = 'pg_catalog'::regnamespace OR o.oprnamespace = to_regnamespace('public')
                OR EXISTS (SELECT FROM pg_depend WHERE classid = o.tableoid AND objid = o.oid AND deptype = 'e'))
           AND NOT EXISTS (SELECT FROM pg_operator AS b
                           WHERE (b.oprname, b.oprleft, b.oprright) = (o.oprname, o.oprleft, o.oprright)
                             AND b.oprnamespace = 'pg_catalog'::regnamespace AND b.oid <> o.oid)
        FROM pg_operator AS o WHERE o.oid = $1";
    if is_builtin(operator)
        || queries::look_up_pinned::<bool>(IS_FOUND, &[operator.into()])? == Some(true)
    {
        return Ok(());
    }
    Err(refusal(operator))
}

#[allow(unsafe_code)]
fn refusal(operator: pg_sys::Oid) -> Report {
    // SAFETY: the guarded function takes any OID, and returns a C string.
    let name = unsafe { text_of(pg_sys::format_operator_qualified(operator)) };
    Report::not_supported("cannot send a definition with this implied operator to other nodes")
        .detail(format!("IS DISTINCT FROM, NULLIF, a simple CASE or USING compares with {name}, and could get another operator there."))
        .hint("Write the comparison with =, and join with ON.")
}
