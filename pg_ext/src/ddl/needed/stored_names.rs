//! Statements that take a name from an object while `reg*` values, which travel as names, are on their way.
#![deny(unsafe_code)]

use pgrx::prelude::*;

use super::stored::{settle, with_log_or_replicas};
use crate::catalog::{printed_name, registry, tables_storing};
use crate::moving::not_while_moving;
use crate::report::Report;
use crate::schema_change::is_job;

/// Prepares for a statement that takes a name from an object: `reg*` values that are on their way hold that name.
/// The transaction holds the DDL lock. `dropped` tables need nothing.
pub fn before_name_ends(dropped: &[pg_sys::Oid]) -> Result<(), Report> {
    // A job gives the names of the tables that it replaces to the new ones.
    if is_job() {
        return Ok(());
    }
    let registry = registry()?;
    let mut tables = tables_storing(&fdw::has_names)?;
    tables.retain(|rel| !dropped.contains(rel));
    for table in tables.iter().filter_map(|rel| registry.table_of(*rel)) {
        let refusal = format!(
            "cannot rename or drop an object that values in table {} may name",
            printed_name(table.rel)
        );
        not_while_moving(table.group_id, &refusal)?;
    }
    let lagging = with_log_or_replicas()?;
    tables.retain(|rel| lagging.contains(rel));
    settle(&tables)
}

/// Whether a statement renames, moves or drops an object that a `reg*` value can name.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn ends_a_name(statement: *mut pg_sys::Node) -> bool {
    use pg_sys::NodeTag::{T_AlterObjectSchemaStmt, T_DropRoleStmt, T_DropStmt, T_RenameStmt};
    use pg_sys::ObjectType::{OBJECT_ATTRIBUTE, OBJECT_COLUMN, OBJECT_POLICY, OBJECT_TRIGGER};
    // SAFETY: each arm casts to the struct that the tag names.
    let kind = unsafe {
        match (*statement).type_ {
            T_RenameStmt => (*statement.cast::<pg_sys::RenameStmt>()).renameType,
            T_DropStmt => (*statement.cast::<pg_sys::DropStmt>()).removeType,
            other => return matches!(other, T_AlterObjectSchemaStmt | T_DropRoleStmt),
        }
    };
    ![OBJECT_ATTRIBUTE, OBJECT_COLUMN, OBJECT_POLICY, OBJECT_TRIGGER].contains(&kind)
}
