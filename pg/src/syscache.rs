//! Lookups in PostgreSQL's caches of the catalogues, and their invalidation. All need a transaction.

use std::ffi::{CStr, CString};

use pgrx::pg_sys::{self, Oid};

use crate::strings::text_of;

/// Declares safe forms of PostgreSQL's functions that take one OID. A result that is a C string needs `then text_of`.
macro_rules! lookups {
    ($($(#[$doc:meta])* $name:ident -> $result:ty = $lookup:ident $(then $copy:ident)?;)*) => {$(
        $(#[$doc])*
        #[allow(unsafe_code)]
        pub fn $name(oid: Oid) -> $result {
            // SAFETY: each of these lookups takes any OID, and a pointer that it returns is a C string or null.
            unsafe { $($copy)?(pg_sys::$lookup(oid)) as $result }
        }
    )*};
}

lookups! {
    /// A relation's name without schema and quotes; empty if there is no such relation.
    relation_name -> String = get_rel_name then text_of;
    /// A schema's name; empty if there is no such schema.
    schema_name -> String = get_namespace_name then text_of;
    /// A type's name for messages. Raises an error if there is no such type.
    type_name -> String = format_type_be then text_of;
    /// A function's name; empty if there is no such function.
    function_name -> String = get_func_name then text_of;
    /// An operator's name; empty if there is no such operator.
    operator_name -> String = get_opname then text_of;
    /// A constraint's name; empty if there is no such constraint.
    constraint_name -> String = get_constraint_name then text_of;
    /// A relation's schema; invalid if there is no such relation.
    schema_of -> Oid = get_rel_namespace;
    /// A relation's `RELKIND_…`; 0 if there is no such relation.
    relation_kind -> u8 = get_rel_relkind;
    /// Whether a relation is a partition.
    is_partition -> bool = get_rel_relispartition;
    /// The type of a relation's rows; invalid if it has none.
    row_type -> Oid = get_rel_type_id;
    /// The constraint that owns an index; invalid if there is none.
    constraint_of -> Oid = get_index_constraint;
    /// A type's `TYPTYPE_…`; 0 if there is no such type.
    type_kind -> u8 = get_typtype;
    /// The type of an array's elements; invalid for other types.
    element_type -> Oid = get_element_type;
    /// The type below all domains. Raises an error if there is no such type.
    base_type -> Oid = getBaseType;
    /// The type of a range's bounds; invalid for other types.
    range_subtype -> Oid = get_range_subtype;
    /// The type of a multirange's ranges; invalid for other types.
    multirange_range -> Oid = get_multirange_range;
    /// Whether a collation is deterministic. Raises an error if there is no such collation.
    is_deterministic -> bool = get_collation_isdeterministic;
    /// A function's `PROVOLATILE_…`. Raises an error if there is no such function.
    volatility -> u8 = func_volatile;
    /// A function's schema; invalid if there is no such function.
    function_schema -> Oid = get_func_namespace;
}

/// A language's name; empty if there is no such language.
#[allow(unsafe_code)]
pub fn language_name(language: Oid) -> String {
    // SAFETY: the lookup takes any OID, and returns a C string or null.
    unsafe { text_of(pg_sys::get_language_name(language, true)) }
}

/// The schema of this name; invalid if there is none.
#[allow(unsafe_code)]
pub fn find_schema(name: &CStr) -> Oid {
    // SAFETY: `name` is a C string that outlives the call.
    unsafe { pg_sys::get_namespace_oid(name.as_ptr(), true) }
}

/// The number of a column; 0 if there is no such column.
#[allow(unsafe_code)]
pub fn column_number(rel: Oid, name: &str) -> i16 {
    // SAFETY: `name` is a C string that outlives the call.
    CString::new(name).map_or(0, |name| unsafe { pg_sys::get_attnum(rel, name.as_ptr()) })
}

/// A column's type, type modifier and collation. Raises an error if there is no such column.
#[allow(unsafe_code)]
pub fn column_typing(rel: Oid, number: i16) -> (Oid, i32, Oid) {
    let (mut kind, mut typmod, mut collation) = Default::default();
    // SAFETY: the three variables outlive the call.
    unsafe { pg_sys::get_atttypetypmodcoll(rel, number, &mut kind, &mut typmod, &mut collation) };
    (kind, typmod, collation)
}

/// The name of a relation's schema; empty if there is no such relation.
pub fn schema_name_of(rel: Oid) -> String {
    schema_name(schema_of(rel))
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

/// The transaction that has written a relation's row in `pg_class`; `None` if there is no such relation.
#[allow(unsafe_code)]
pub fn relation_xmin(rel: Oid) -> Option<pg_sys::TransactionId> {
    // SAFETY: the cache returns null or a tuple that is valid until it is released.
    unsafe {
        let row = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as i32, rel.into());
        let xmin = pg_sys::HeapTupleHeaderGetXmin!(row.as_ref()?.t_data).get();
        pg_sys::ReleaseSysCache(row);
        Some(xmin.into())
    }
}
