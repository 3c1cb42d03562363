//! Bounds as a user writes them, and what they are as values of the column.

use std::cmp::Ordering;

use cluster::metadata::LogVersion;
use cluster::sharding::{Range, RequestedRanges, SecondLevel, Subpart, SubpartBound};
use pg::Report;
use pg::relation::printed_name;
use pgrx::prelude::*;

use crate::catalog::ranges::{RangeColumn, print};
use crate::ddl::common::partition_key;
use crate::node::serving::{needs_upgrade, needs_version};

/// The second level that a user asks for when the table is made; `rel` exists.
pub fn requested(rel: pg_sys::Oid, asked: &RequestedRanges) -> Result<SecondLevel, Report> {
    needs_upgrade("partition_by")?;
    if asked.is_list {
        needs_version(LogVersion(3), "PARTITION BY LIST")?;
    }
    partition_key::check_range_type(rel, RangeColumn::of(rel, &asked.column)?.type_oid)?;
    let column = asked.column.clone();
    let mut level =
        SecondLevel { column, is_list: asked.is_list, subparts: Vec::new(), retention: None };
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
    bound: &SubpartBound,
) -> Result<Subpart, Report> {
    let column = RangeColumn::of(rel, &level.column)?;
    let print = |value: &Option<String>| value.as_ref().map(|it| column.printed(it)).transpose();
    let bound = match bound {
        SubpartBound::Range(it) => {
            SubpartBound::Range(Range { lower: print(&it.lower)?, upper: print(&it.upper)? })
        }
        SubpartBound::List(values) => {
            SubpartBound::List(values.iter().map(print).collect::<Result<_, _>>()?)
        }
        SubpartBound::Default => {
            needs_version(LogVersion(3), "a default partition").map(|()| SubpartBound::Default)?
        }
    };
    let invalid =
        |message: String| Report::new(PgSqlErrorCode::ERRCODE_INVALID_OBJECT_DEFINITION, message);
    if !overlap(&column, &bound, &bound) {
        return Err(invalid(format!("the range of subpartition {number} is empty"))
            .detail(format!("It would be {}.", shown(&bound))));
    }
    if let Some(other) = level.attached().find(|it| overlap(&column, &bound, &it.bound)) {
        let name = printed_name(rel);
        return Err(invalid(format!(
            "subpartition {number} of {name} would overlap subpartition {}",
            other.number
        ))
        .detail(format!(
            "One is {}, the other one {}.",
            shown(&bound),
            shown(&other.bound)
        )));
    }
    Ok(Subpart { number, name: None, bound, is_detached: false })
}

/// Whether a value would belong to both.
fn overlap(column: &RangeColumn, one: &SubpartBound, other: &SubpartBound) -> bool {
    let order = |one: &Option<String>, other: &Option<String>| {
        Some(column.compare(one.as_ref()?, other.as_ref()?))
    };
    match (one, other) {
        (SubpartBound::Range(one), SubpartBound::Range(other)) => {
            [order(&one.lower, &other.upper), order(&other.lower, &one.upper)]
                .into_iter()
                .flatten()
                .all(Ordering::is_lt)
        }
        (SubpartBound::List(one), SubpartBound::List(other)) => one.iter().any(|value| {
            other.iter().any(|it| it == value || order(value, it) == Some(Ordering::Equal))
        }),
        _ => one == other,
    }
}

fn shown(bound: &SubpartBound) -> String {
    let Some(Range { lower, upper }) = bound.range() else { return bound.clause() };
    format!(
        "from {} to {}",
        lower.as_deref().unwrap_or("minvalue"),
        upper.as_deref().unwrap_or("maxvalue")
    )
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
