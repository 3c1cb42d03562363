//! OIDs of our own catalogues, and names of relations.
#![allow(unsafe_code)]

use std::ffi::CStr;

use cluster::TableId;
use cluster::sharding::quote_identifier;
use pgrx::prelude::*;

use crate::compat;
use crate::lists::text;
use crate::report::Report;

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

/// Who owns a table; it is locked against being dropped until the transaction ends.
pub fn owner_of(rel: pg_sys::Oid) -> pg_sys::Oid {
    // SAFETY: guarded; an OID that is no relation's raises.
    unsafe {
        let relation = pg_sys::relation_open(rel, pg_sys::AccessShareLock as i32);
        let owner = (*(*relation).rd_rel).relowner;
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        owner
    }
}

/// The name of its owner.
pub fn owner_name(rel: pg_sys::Oid) -> String {
    // SAFETY: a palloc'd name; an owner exists.
    unsafe { text(pg_sys::GetUserNameFromId(owner_of(rel), false)) }
}

/// A relation's name for people: as PostgreSQL prints it, with its schema and quotes
/// only where they are needed.
pub fn printed_name(rel: pg_sys::Oid) -> String {
    // SAFETY: syscache look-ups; palloc'd names or null.
    unsafe {
        let name = pg_sys::get_rel_name(rel);
        if name.is_null() {
            return rel.to_u32().to_string();
        }
        let schema = match pg_sys::RelationIsVisible(rel) {
            true => std::ptr::null_mut(),
            false => pg_sys::get_namespace_name(pg_sys::get_rel_namespace(rel)),
        };
        text(pg_sys::quote_qualified_identifier(schema, name))
    }
}

/// A relation's name as SQL, qualified and quoted.
pub fn qualified_name(rel: pg_sys::Oid) -> String {
    // SAFETY: syscache look-ups; palloc'd names or null.
    let (schema, name) = unsafe {
        let namespace = pg_sys::get_rel_namespace(rel);
        (text(pg_sys::get_namespace_name(namespace)), text(pg_sys::get_rel_name(rel)))
    };
    format!("{}.{}", quote_identifier(&schema), quote_identifier(&name))
}

/// An error unless the current user owns a table.
pub fn check_owner(rel: pg_sys::Oid) -> Result<(), Report> {
    // SAFETY: a syscache look-up, which takes any OID.
    if unsafe { pg_sys::get_rel_relkind(rel) } == 0 {
        let code = PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE;
        return Err(Report::new(
            code,
            format!("relation with OID {} does not exist", rel.to_u32()),
        ));
    }
    if compat::owns_relation(rel) {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("must be owner of table {}", printed_name(rel)),
    ))
}

/// The error for a table that another node means and this one lacks.
pub fn no_such_table(table: TableId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
        format!("table {table} of the cluster does not exist on this node"),
    )
}
