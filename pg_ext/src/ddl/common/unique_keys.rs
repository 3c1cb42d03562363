//! Checks that keys contain the distribution columns, where `tables::unique` cannot enforce other keys.

use pg::Report;
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::tables::unique::can_enforce_new_keys;

/// Refuses a PRIMARY KEY or UNIQUE over `keys` that lacks a distribution
/// column; any other constraint passes.
///
/// # Safety
/// `constraint` is a valid Constraint.
#[allow(unsafe_code)]
pub unsafe fn check_unique_key(
    constraint: *mut pg_sys::Constraint,
    keys: &[String],
    distribution: &[String],
) -> Result<(), Report> {
    use pg_sys::ConstrType::{CONSTR_PRIMARY, CONSTR_UNIQUE};
    // SAFETY: `constraint` is a valid Constraint.
    let kind = match unsafe { (*constraint).contype } {
        CONSTR_PRIMARY => "primary key",
        CONSTR_UNIQUE => "unique",
        _ => return Ok(()),
    };
    // SAFETY: `constraint` is a valid Constraint.
    if unsafe { !(*constraint).indexname.is_null() } {
        return Err(Report::not_supported(
            "ADD CONSTRAINT USING INDEX is not supported on sharded tables",
        )
        .detail("PostgreSQL has it for tables without partitions only.")
        .hint("Add the constraint with its columns, and drop the index."));
    }
    if can_enforce_new_keys() { Ok(()) } else { must_include(kind, keys, distribution) }
}

/// Refuses a unique index that lacks a distribution column and cannot be enforced.
///
/// # Safety
/// `statement` is a valid IndexStmt.
#[allow(unsafe_code)]
pub unsafe fn check_unique_index(
    statement: *mut pg_sys::IndexStmt,
    distribution: &[String],
) -> Result<(), Report> {
    // SAFETY: `statement` is a valid IndexStmt, with a list of IndexElem, without a name for expressions.
    unsafe {
        if !(*statement).unique || can_enforce_new_keys() {
            return Ok(());
        }
        let keys = cells::<pg_sys::IndexElem>((*statement).indexParams);
        let keys: Vec<_> = keys.map(|key| text_of((*key).name)).filter(|k| !k.is_empty()).collect();
        must_include("unique", &keys, distribution)
    }
}

fn must_include(kind: &str, keys: &[String], distribution: &[String]) -> Result<(), Report> {
    let Some(missing) = distribution.iter().find(|column| !keys.contains(column)) else {
        return Ok(());
    };
    let lacking = match keys {
        [] => "An index of expressions".to_owned(),
        keys => format!("Constraint on ({})", keys.join(", ")),
    };
    Err(Report::not_supported(format!(
        "{kind} constraint on a sharded table must include all distribution columns"
    ))
    .detail(format!("{lacking} lacks column \"{missing}\"."))
    .hint("Add the column to the key. Other keys are made while shardman.sync_schema is on."))
}
