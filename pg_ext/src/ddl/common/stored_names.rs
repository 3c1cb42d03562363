//! Statements that rename or drop an object while `reg*` values, which travel as names, are in transit.
#![deny(unsafe_code)]

use cluster::ddl::TableLock;
use pg::Report;
use pg::relation::{owner_of, printed_name};
use pg::session::is_background_worker;
use pgrx::prelude::*;

use super::in_use::{check_group_not_moving, with_log_or_replicas};
use crate::catalog::{ActingAs, registry, tables_storing};
use crate::ha::replicas;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::tables::{replicated, row_log};

/// Prepares for a statement that renames or drops an object: `reg*` values in transit hold its old name. The
/// transaction holds the DDL lock. `dropped` tables need nothing.
pub fn before_rename_or_drop(dropped: &[pg_sys::Oid]) -> Result<(), Report> {
    // A job gives the names of the tables that it replaces to the new ones.
    if is_background_worker() {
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
        check_group_not_moving(table.group_id, &refusal)?;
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
pub unsafe fn renames_or_drops(statement: *mut pg_sys::Node) -> bool {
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

/// Locks tables, and waits until their replicas and logs have applied the earlier rows.
pub fn settle(tables: &[pg_sys::Oid]) -> Result<(), Report> {
    // Only a table's owner may lock it, and the changed object may belong to another role.
    let as_owners = |work: fn(pg_sys::Oid) -> Result<(), Report>| {
        tables.iter().try_for_each(|rel| {
            let _acting = ActingAs::client(owner_of(*rel));
            work(*rel)
        })
    };
    // All locks come first: a writer of one table may wait for another.
    as_owners(|rel| lock_on_all_nodes(rel, TableLock::AccessExclusive))?;
    as_owners(|rel| {
        row_log::before_change(rel)?;
        replicated::before_change(rel)?;
        match replicas::drain_streams(rel)? {
            true => replicas::align_everywhere(rel),
            false => Ok(()),
        }
    })
}
