//! OIDs of our own catalogues, and names of relations.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};

use cluster::TableId;
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, TableDefinition};
use pg::Report;
use pg::relation::printed_name;
use pg::strings::text_of;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

/// The table `shardman.<name>`; `None` before CREATE EXTENSION. Must be called
/// in a transaction.
pub fn find_catalog(name: &CStr) -> Option<pg_sys::Oid> {
    // SAFETY: syscache look-ups by NUL-terminated names; without the schema the
    // second finds nothing.
    let table = unsafe {
        let namespace = pg_sys::get_namespace_oid(c"shardman".as_ptr(), true);
        pg_sys::get_relname_relid(name.as_ptr(), namespace)
    };
    (table != pg_sys::InvalidOid).then_some(table)
}

/// The same where the extension must exist.
pub fn catalog(name: &CStr) -> Result<pg_sys::Oid, Report> {
    find_catalog(name).ok_or_else(|| {
        let name = name.to_string_lossy();
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("table shardman.{name} does not exist"),
        )
    })
}

/// The parent, or the replicated table itself, which exists.
pub fn parent_of_definition(definition: &TableDefinition) -> Result<pg_sys::Oid, Report> {
    let (schema, name) = (CString::new(&*definition.schema), CString::new(&*definition.name));
    let rel = match (&schema, &name) {
        // SAFETY: syscache look-ups by NUL-terminated names.
        (Ok(schema), Ok(name)) => unsafe {
            let namespace = pg_sys::get_namespace_oid(schema.as_ptr(), true);
            pg_sys::get_relname_relid(name.as_ptr(), namespace)
        },
        _ => pg_sys::InvalidOid,
    };
    if rel == pg_sys::InvalidOid {
        let name = definition.qualified_name();
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("relation {name} does not exist"),
        ));
    }
    Ok(rel)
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
    is_leaf_namespace(unsafe {
        // SAFETY: a syscache look-up.
        pg_sys::get_rel_namespace(rel)
    })
}

/// Whether a namespace is one of those that hold leaves.
pub fn is_leaf_namespace(namespace: pg_sys::Oid) -> bool {
    if namespace == pg_sys::InvalidOid {
        return false;
    }
    // SAFETY: syscache look-ups; the name is palloc'd or null.
    let name = unsafe { text_of(pg_sys::get_namespace_name(namespace)) };
    [LEAF_SCHEMA, REMOTE_SCHEMA, MOVING_SCHEMA].contains(&name.as_str())
}

/// The table of this name.
pub fn find_relation(schema: &str, table: &str) -> Result<pg_sys::Oid, Report> {
    let c_name = |name: &str| CString::new(name).unwrap_or_default();
    // SAFETY: syscache look-ups by NUL-terminated names.
    let rel = unsafe {
        let namespace = pg_sys::get_namespace_oid(c_name(schema).as_ptr(), true);
        pg_sys::get_relname_relid(c_name(table).as_ptr(), namespace)
    };
    if rel == pg_sys::InvalidOid {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            format!("relation \"{schema}.{table}\" does not exist"),
        ));
    }
    Ok(rel)
}

/// The error for a table that another node means and this one lacks.
pub fn no_such_table(table: TableId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
        format!("table {table} of the cluster does not exist on this node"),
    )
}
