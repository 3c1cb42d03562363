//! Finds relations by name, their names and owners by OID, and the cache entries of open ones.

use cluster::identifier::quote_identifier;
use pgrx::prelude::*;

use crate::compat;
use crate::error::report::Report;
use crate::lists::list_of;
use crate::strings::text_of;

/// The OID of a relation that a statement names, without locking it. `None` where the
/// grammar lets something else stand in the place of a name: a join, a function.
///
/// # Safety
/// `range` is null or a valid node.
#[allow(unsafe_code)]
pub unsafe fn relation_of(range: *mut pg_sys::RangeVar) -> Option<pg_sys::Oid> {
    // SAFETY: every node begins with its tag.
    if range.is_null() || unsafe { (*range).type_ } != pg_sys::NodeTag::T_RangeVar {
        return None;
    }
    // SAFETY: the tag names the struct; missing_ok, so InvalidOid for none.
    let rel = unsafe {
        pg_sys::RangeVarGetRelidExtended(
            range,
            pg_sys::NoLock as i32,
            pg_sys::RVROption::RVR_MISSING_OK,
            None,
            std::ptr::null_mut(),
        )
    };
    (rel != pg_sys::InvalidOid).then_some(rel)
}

/// The table of an index; any other relation as it is.
#[allow(unsafe_code)]
pub fn table_of_index(rel: pg_sys::Oid) -> pg_sys::Oid {
    // SAFETY: the lookups take any OID.
    let table = unsafe { pg_sys::IndexGetRelation(rel, true) };
    if table == pg_sys::InvalidOid { rel } else { table }
}

/// Whether a relation lies in a temporary schema.
#[allow(unsafe_code)]
pub fn is_temporary_relation(rel: pg_sys::Oid) -> bool {
    // SAFETY: the lookups take any OID.
    unsafe { pg_sys::isAnyTempNamespace(pg_sys::get_rel_namespace(rel)) }
}

/// A relation's name for people: as PostgreSQL prints it, with its schema and quotes
/// only where they are needed.
#[allow(unsafe_code)]
pub fn printed_name(rel: pg_sys::Oid) -> String {
    // SAFETY: the lookups take any OID, and return C strings or null.
    unsafe {
        let name = pg_sys::get_rel_name(rel);
        if name.is_null() {
            return rel.to_u32().to_string();
        }
        let schema = match pg_sys::RelationIsVisible(rel) {
            true => std::ptr::null_mut(),
            false => pg_sys::get_namespace_name(pg_sys::get_rel_namespace(rel)),
        };
        text_of(pg_sys::quote_qualified_identifier(schema, name))
    }
}

/// A relation's name as SQL, qualified and quoted.
#[allow(unsafe_code)]
pub fn qualified_name(rel: pg_sys::Oid) -> String {
    // SAFETY: the lookups take any OID, and return C strings or null.
    let (schema, name) = unsafe {
        let namespace = pg_sys::get_rel_namespace(rel);
        (text_of(pg_sys::get_namespace_name(namespace)), text_of(pg_sys::get_rel_name(rel)))
    };
    format!("{}.{}", quote_identifier(&schema), quote_identifier(&name))
}

/// Who owns a table; it is locked against being dropped until the transaction ends.
#[allow(unsafe_code)]
pub fn owner_of(rel: pg_sys::Oid) -> pg_sys::Oid {
    // SAFETY: an OID that is no relation's raises.
    unsafe {
        let relation = pg_sys::relation_open(rel, pg_sys::AccessShareLock as i32);
        let owner = (*(*relation).rd_rel).relowner;
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        owner
    }
}

/// The name of a table's owner. Locks the table as [`owner_of`] does.
#[allow(unsafe_code)]
pub fn owner_name(rel: pg_sys::Oid) -> String {
    // SAFETY: a palloc'd name; an owner exists.
    unsafe { text_of(pg_sys::GetUserNameFromId(owner_of(rel), false)) }
}

/// An error unless the current user owns a table.
#[allow(unsafe_code)]
pub fn check_owner(rel: pg_sys::Oid) -> Result<(), Report> {
    // SAFETY: a syscache lookup, which takes any OID.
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

/// Runs ALTER TABLE … REPLICA IDENTITY on one table, also if it has pending trigger events. Fires no event trigger.
#[allow(unsafe_code)]
pub fn set_replica_identity(table: pg_sys::Oid, kind: u8) {
    // SAFETY: the nodes are zeroed, and stand for a command without an index. No command of an event trigger is open,
    // so none may be collected.
    unsafe {
        let mut identity = PgBox::<pg_sys::ReplicaIdentityStmt>::alloc_node(
            pg_sys::NodeTag::T_ReplicaIdentityStmt,
        );
        identity.identity_type = kind as std::ffi::c_char;
        let mut command =
            PgBox::<pg_sys::AlterTableCmd>::alloc_node(pg_sys::NodeTag::T_AlterTableCmd);
        command.subtype = pg_sys::AlterTableType::AT_ReplicaIdentity;
        command.def = identity.into_pg().cast();
        pg_sys::EventTriggerInhibitCommandCollection();
        pg_sys::AlterTableInternal(table, list_of([command.into_pg()]), false);
        pg_sys::EventTriggerUndoInhibitCommandCollection();
        pg_sys::CommandCounterIncrement();
    }
}

/// The entry of an open relation in PostgreSQL's relation cache.
#[allow(unsafe_code)]
pub fn entry(relation: &pgrx::PgRelation) -> &pg_sys::RelationData {
    // SAFETY: the entry stays at its address while the relation is open.
    unsafe { &*relation.as_ptr() }
}
