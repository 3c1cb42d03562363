//! Finds the extension's catalogues and other relations by name, and reports those that are missing.

use std::ffi::{CStr, CString};

use cluster::TableId;
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, TableDefinition};
use pg::relation::printed_name;
use pg::{Report, syscache, transaction};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

/// The table `shardman.<name>`; `None` before CREATE EXTENSION. Must be called
/// in a transaction.
pub fn find_catalog(name: &CStr) -> Option<pg_sys::Oid> {
    find_by_c_names(c"shardman", name)
}

/// The table `shardman.<name>`; an error if it does not exist.
pub fn catalog(name: &CStr) -> Result<pg_sys::Oid, Report> {
    find_catalog(name).ok_or_else(|| {
        let name = name.to_string_lossy();
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("table shardman.{name} does not exist"),
        ).detail("The extension is not installed in this database, or its installed version lacks the table.")
    })
}

/// The relation of this name, if there is one.
pub fn find_by_name(schema: &str, name: &str) -> Option<Oid> {
    find_by_c_names(&CString::new(schema).ok()?, &CString::new(name).ok()?)
}

#[allow(unsafe_code)]
fn find_by_c_names(schema: &CStr, name: &CStr) -> Option<Oid> {
    // SAFETY: `name` is a C string. Without the schema, the lookup finds nothing.
    let rel = unsafe { pg_sys::get_relname_relid(name.as_ptr(), syscache::find_schema(schema)) };
    (rel != pg_sys::InvalidOid).then_some(rel)
}

/// The table of this name; an error if it does not exist.
pub fn find_relation(schema: &str, table: &str) -> Result<Oid, Report> {
    find_by_name(schema, table).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("relation \"{schema}.{table}\" does not exist"),
        )
    })
}

/// The parent or the replicated table that a definition describes; an error if it does not exist.
pub fn parent_of_definition(definition: &TableDefinition) -> Result<pg_sys::Oid, Report> {
    find_by_name(&definition.schema, &definition.name).ok_or_else(|| {
        let name = definition.qualified_name();
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("relation {name} does not exist"),
        )
    })
}

/// The error of a statement that was prepared for something else than it has found after a wait.
pub fn changed_concurrently(rel: Oid) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!(
            "relation {} was changed or replaced while the statement waited",
            printed_name(rel)
        ),
    )
    .detail("The statement would not have reached the right tables on the right nodes.")
    .hint("Retry the transaction.")
}

/// Whether a relation lies in a schema of leaves.
pub fn is_leaf_schema(rel: pg_sys::Oid) -> bool {
    is_leaf_namespace(syscache::schema_of(rel))
}

/// Whether a namespace is one of those that hold leaves.
pub fn is_leaf_namespace(namespace: pg_sys::Oid) -> bool {
    if namespace == pg_sys::InvalidOid {
        return false;
    }
    let name = syscache::schema_name(namespace);
    [LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA].contains(&name.as_str())
}

/// The type of a column; invalid if there is no such column.
#[allow(unsafe_code)]
pub fn column_type(rel: Oid, column: &str) -> Oid {
    // SAFETY: the lookup takes any OID and column number.
    unsafe { pg_sys::get_atttype(rel, syscache::column_number(rel, column)) }
}

/// Invalidates a relation's cache entry after a direct write to the catalogues, and makes the write visible.
pub fn refresh_relation(rel: Oid) {
    syscache::invalidate_relation(rel);
    transaction::next_command();
}

/// The error for a table that another node means and this one lacks.
pub fn no_such_table(table: TableId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
        format!("table {table} of the cluster does not exist on this node"),
    )
    .hint("Unless the table was just dropped, compare shardman.schema_digest() of the nodes.")
}
