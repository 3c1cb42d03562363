//! Bounds as a user writes them, and what they are as values of the column.

use std::cmp::Ordering;

use cluster::sharding::{Range, RequestedRanges, SecondLevel, Subpart};
use pg::Report;
use pg::relation::printed_name;
use pgrx::prelude::*;

use crate::catalog::ranges::{RangeColumn, print};
use crate::ddl::common::partition_key;
use crate::node::serving::needs_upgrade;

/// The second level that a user asks for when the table is made; `rel` exists.
pub fn requested(rel: pg_sys::Oid, asked: &RequestedRanges) -> Result<SecondLevel, Report> {
    needs_upgrade("partition_by")?;
    partition_key::check_range_type(rel, RangeColumn::of(rel, &asked.column)?.type_oid)?;
    let column = asked.column.clone();
    let mut level = SecondLevel { column, subparts: Vec::new(), retention: None };
    for (number, range) in (0..).zip(&asked.ranges) {
        let subpart = new_subpart(rel, &level, number, range)?;
        level.subparts.push(subpart);
    }
    Ok(level)
}

/// Builds a new subpartition, after checking that its range is not empty and overlaps no attached one.
pub fn new_subpart(
    rel: pg_sys::Oid,
    level: &SecondLevel,
    number: u32,
    range: &Range,
) -> Result<Subpart, Report> {
    let column = RangeColumn::of(rel, &level.column)?;
    let print = |value: &Option<String>| value.as_ref().map(|it| column.printed(it)).transpose();
    let range = Range { lower: print(&range.lower)?, upper: print(&range.upper)? };
    let invalid =
        |message: String| Report::new(PgSqlErrorCode::ERRCODE_INVALID_OBJECT_DEFINITION, message);
    let shown = |range: &Range| {
        let show = |bound: &Option<String>, open: &str| bound.clone().unwrap_or(open.to_owned());
        format!("from {} to {}", show(&range.lower, "minvalue"), show(&range.upper, "maxvalue"))
    };
    let begins_before = |one: &Range, other: &Range| match (&one.lower, &other.upper) {
        (Some(lower), Some(upper)) => column.compare(lower, upper) == Ordering::Less,
        _ => true,
    };
    if !begins_before(&range, &range) {
        return Err(invalid(format!("the range of subpartition {number} is empty"))
            .detail(format!("It would be {}.", shown(&range))));
    }
    let overlaps = |other: &&Subpart| {
        begins_before(&range, &other.range) && begins_before(&other.range, &range)
    };
    if let Some(other) = level.attached().find(overlaps) {
        let name = printed_name(rel);
        return Err(invalid(format!(
            "subpartition {number} of {name} would overlap subpartition {}",
            other.number
        ))
        .detail(format!(
            "One is {}, the other one {}.",
            shown(&range),
            shown(&other.range)
        )));
    }
    Ok(Subpart { number, name: None, range, is_detached: false })
}

/// The value of an expression for the column `name`, as text that reads back exactly; `None` for NULL.
///
/// # Safety
/// `bound` is an expression of the grammar.
#[allow(unsafe_code)]
pub unsafe fn evaluated(
    rel: pg_sys::Oid,
    name: &str,
    bound: *mut pg_sys::Node,
) -> Result<Option<String>, Report> {
    let column = RangeColumn::of(rel, name)?;
    // SAFETY: guarded calls on a copy of the expression. What `evaluate_expr` returns is a constant.
    unsafe {
        let state = pg_sys::make_parsestate(std::ptr::null_mut());
        let place = pg_sys::ParseExprKind::EXPR_KIND_PARTITION_BOUND;
        let given =
            pg_sys::transformExpr(state, pg_sys::copyObjectImpl(bound.cast()).cast(), place);
        let assigned = pg_sys::coerce_to_target_type(
            state,
            given,
            pg_sys::exprType(given),
            column.type_oid,
            column.typmod,
            pg_sys::CoercionContext::COERCION_ASSIGNMENT,
            pg_sys::CoercionForm::COERCE_IMPLICIT_CAST,
            -1,
        );
        // Without such a cast, as from text to a date, the column's type reads the value's text.
        let value = if assigned.is_null() { given } else { assigned };
        pg_sys::assign_expr_collations(state, value);
        let kind = pg_sys::exprType(value);
        let value = pg_sys::evaluate_expr(value.cast(), kind, -1, pg_sys::InvalidOid);
        let value = &*value.cast::<pg_sys::Const>();
        if value.constisnull {
            return Ok(None);
        }
        Ok(Some(print(kind, value.constvalue)))
    }
}
