//! Violations, as PostgreSQL reports them.

use std::cell::RefCell;
use std::ffi::{CString, c_int};

use pg::compat::{RESTRICT_HAS_OWN_ERROR, raw};
use pg::syscache::{relation_name, schema_name_of};
use pg::{Report, privileges};
use pgrx::prelude::*;

use super::key::{End, ForeignKey};

thread_local! {
    /// Schema, table and constraint of the violation that is about to be raised.
    static VIOLATED: RefCell<Option<[CString; 3]>> = const { RefCell::new(None) };
}

/// The error for a reference to a row that does not exist.
pub fn not_present(key: &ForeignKey, values: &[String]) -> Report {
    let referenced = table_name(key, End::Referenced);
    let end = format!("is not present in table \"{referenced}\"");
    invalid_reference(key).detail(detail(key, End::Referencing, values, &end))
}

/// The error for deleting or changing a key that is still referenced.
pub fn still_referenced(key: &ForeignKey, values: &[String]) -> Report {
    let referencing = table_name(key, End::Referencing);
    let message = format!(
        "update or delete on table \"{}\" violates foreign key constraint \"{}\" on table \"{referencing}\"",
        table_name(key, End::Referenced),
        key.name,
    );
    let end = format!("is still referenced from table \"{referencing}\"");
    violation(key, message).detail(detail(key, End::Referenced, values, &end))
}

/// The error for deleting or changing a key that is referenced under RESTRICT.
pub fn restricted(key: &ForeignKey, values: &[String]) -> Report {
    if !RESTRICT_HAS_OWN_ERROR {
        return still_referenced(key, values);
    }
    let referencing = table_name(key, End::Referencing);
    let message = format!(
        "update or delete on table \"{}\" violates RESTRICT setting of foreign key constraint \"{}\" on table \"{referencing}\"",
        table_name(key, End::Referenced),
        key.name,
    );
    let end = format!("is referenced from table \"{referencing}\"");
    let mut report = violation(key, message).detail(detail(key, End::Referenced, values, &end));
    report.code = PgSqlErrorCode::ERRCODE_RESTRICT_VIOLATION;
    report
}

/// The error for a key that is partly NULL under MATCH FULL.
pub fn mixed_nulls(key: &ForeignKey) -> Report {
    invalid_reference(key)
        .detail("MATCH FULL does not allow mixing of null and nonnull key values.")
}

fn invalid_reference(key: &ForeignKey) -> Report {
    let (table, name) = (table_name(key, End::Referencing), &key.name);
    let message =
        format!("insert or update on table \"{table}\" violates foreign key constraint \"{name}\"");
    violation(key, message)
}

fn violation(key: &ForeignKey, message: String) -> Report {
    let rel = key.rel(End::Referencing);
    let schema = schema_name_of(rel);
    let names = [schema, table_name(key, End::Referencing), key.name.clone()];
    VIOLATED.set(Some(names.map(|name| CString::new(name).unwrap_or_default())));
    Report::new(PgSqlErrorCode::ERRCODE_FOREIGN_KEY_VIOLATION, message)
}

/// Builds the detail, which shows values only to users who may read them.
fn detail(key: &ForeignKey, end: End, values: &[String], how: &str) -> String {
    if !privileges::may_see_values(key.rel(end), key.columns(end).map(|column| column.number)) {
        return format!("Key {how}.");
    }
    let columns: Vec<_> = key.columns(end).map(|column| column.name.as_str()).collect();
    format!("Key ({})=({}) {how}.", columns.join(", "), values.join(", "))
}

fn table_name(key: &ForeignKey, end: End) -> String {
    relation_name(key.rel(end))
}

/// Adds the schema, table and constraint of our violation to the open error report. A frame without destructors.
///
/// # Safety
/// Called by errfinish; the report is of a violated constraint.
#[allow(unsafe_code)]
pub unsafe fn add_violation_fields() {
    const FIELDS: [u8; 3] = *b"stn";
    let Some(names) = VIOLATED.take() else { return };
    for (field, name) in FIELDS.into_iter().zip(&names) {
        // SAFETY: a report is open; the setter copies its argument, and raises only when out of memory.
        unsafe { raw::err_generic_string(c_int::from(field), name.as_ptr()) };
    }
}

/// The error for a trigger that writes a reference to a key that its statement has given up.
pub fn referenced_before_action(key: &ForeignKey) -> Report {
    Report::not_supported("a trigger cannot write a reference to a key that its statement has deleted or changed",
    )
    .detail(format!("The action of foreign key constraint \"{}\" runs after the trigger, and would change or delete that row, too.", key.name))
    .hint("Do the trigger's work in a statement of its own, or in a deferred constraint trigger.")
}

/// The error for a trigger that gives up a key that the action of its statement has yet to take rows from, or to.
pub fn changed_before_action(key: &ForeignKey) -> Report {
    Report::not_supported("a trigger cannot delete or change a referenced key that its statement has deleted or changed",
    )
    .detail(format!("The action of foreign key constraint \"{}\" would run for the trigger's change before that of the statement.", key.name))
    .hint("Do the trigger's work in a statement of its own, or in a deferred constraint trigger.")
}

/// The error for a key that passes between rows while the cascade of `other` changes the same referencing column.
pub fn reused_under_two_keys(key: &ForeignKey, other: &str) -> Report {
    Report::not_supported("cannot pass a referenced key from one row to another in one statement",
    )
    .detail(format!("The action of foreign key constraint \"{}\" could apply to rows that the cascade of \"{other}\" has just changed.", key.name))
    .hint("Free the key in one statement and give it to the other row in the next.")
}
