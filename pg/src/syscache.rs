//! Lookups in PostgreSQL's caches of the catalogues, and their invalidation. All need a transaction.

use pgrx::pg_sys::{self, Oid};

use crate::strings::text_of;

/// The name of a relation's schema; empty if there is no such relation.
pub fn schema_name_of(rel: Oid) -> String {
    schema_name(schema_of(rel))
}

/// A relation's name without schema and quotes; empty if there is no such relation.
#[allow(unsafe_code)]
pub fn relation_name(rel: Oid) -> String {
    // SAFETY: the lookup takes any OID, and returns a C string or null.
    unsafe { text_of(pg_sys::get_rel_name(rel)) }
}

/// A schema's name; empty if there is no such schema.
#[allow(unsafe_code)]
pub fn schema_name(schema: Oid) -> String {
    // SAFETY: the lookup takes any OID, and returns a C string or null.
    unsafe { text_of(pg_sys::get_namespace_name(schema)) }
}

/// A column's name. Raises an error if there is no such column.
#[allow(unsafe_code)]
pub fn column_name(rel: Oid, number: i16) -> String {
    // SAFETY: the lookup takes any OID, and returns a C string or null.
    unsafe { text_of(pg_sys::get_attname(rel, number, false)) }
}

/// A role's name. Raises an error if there is no such role.
#[allow(unsafe_code)]
pub fn role_name(role: Oid) -> String {
    // SAFETY: the lookup takes any OID, and returns a C string or null.
    unsafe { text_of(pg_sys::GetUserNameFromId(role, false)) }
}

/// A type's name for messages. Raises an error if there is no such type.
#[allow(unsafe_code)]
pub fn type_name(type_oid: Oid) -> String {
    // SAFETY: the lookup takes any OID, and returns a C string or null.
    unsafe { text_of(pg_sys::format_type_be(type_oid)) }
}

/// A relation's schema; invalid if there is no such relation.
#[allow(unsafe_code)]
pub fn schema_of(rel: Oid) -> Oid {
    // SAFETY: the lookup takes any OID.
    unsafe { pg_sys::get_rel_namespace(rel) }
}

/// A relation's `RELKIND_…`; 0 if there is no such relation.
#[allow(unsafe_code)]
pub fn relation_kind(rel: Oid) -> u8 {
    // SAFETY: the lookup takes any OID.
    unsafe { pg_sys::get_rel_relkind(rel) as u8 }
}

/// Whether a relation is a partition.
#[allow(unsafe_code)]
pub fn is_partition(rel: Oid) -> bool {
    // SAFETY: the lookup takes any OID.
    unsafe { pg_sys::get_rel_relispartition(rel) }
}

/// A type's `TYPTYPE_…`; 0 if there is no such type.
#[allow(unsafe_code)]
pub fn type_kind(type_oid: Oid) -> u8 {
    // SAFETY: the lookup takes any OID.
    unsafe { pg_sys::get_typtype(type_oid) as u8 }
}

/// The type of an array's elements; invalid for other types.
#[allow(unsafe_code)]
pub fn element_type(type_oid: Oid) -> Oid {
    // SAFETY: the lookup takes any OID.
    unsafe { pg_sys::get_element_type(type_oid) }
}

/// Updates this backend's caches with what other transactions have committed.
#[allow(unsafe_code)]
pub fn accept_invalidations() {
    // SAFETY: the function takes no pointer, and pgrx guards the call against errors.
    unsafe { pg_sys::AcceptInvalidationMessages() }
}

/// Has all backends read a relation's definition again when this transaction commits.
#[allow(unsafe_code)]
pub fn invalidate_relation(rel: Oid) {
    // SAFETY: the lookup takes any OID.
    unsafe { pg_sys::CacheInvalidateRelcacheByRelid(rel) }
}

/// Has this backend plan all its prepared statements again.
#[allow(unsafe_code)]
pub fn invalidate_plans() {
    // SAFETY: the function takes no pointer, and pgrx guards the call against errors.
    unsafe { pg_sys::ResetPlanCache() }
}

/// Lets the next read of a catalogue see what has been committed until then.
#[allow(unsafe_code)]
pub fn invalidate_catalog_snapshot() {
    // SAFETY: scans that are open have registered their snapshots.
    unsafe { pg_sys::InvalidateCatalogSnapshot() }
}

/// The name of a relation's tablespace; empty for the default of the database.
#[allow(unsafe_code)]
pub fn tablespace_name_of(rel: Oid) -> String {
    // SAFETY: both lookups take any OID, and the name is a C string or null.
    unsafe { text_of(pg_sys::get_tablespace_name(pg_sys::get_rel_tablespace(rel))) }
}
