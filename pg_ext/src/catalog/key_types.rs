//! Which types can be distributed by: every node must hash a value alike.

use pg::Report;
use pg::syscache::type_name;
use pgrx::prelude::*;

/// Refuses a type that has no hash, or whose hash is that of an OID: OIDs of
/// the same thing differ between nodes. Looks inside containers.
#[allow(unsafe_code)]
pub fn check_key_type(column: &str, type_oid: pg_sys::Oid) -> Result<(), Report> {
    if let Some(culprit) = fdw::find_within(type_oid, &fdw::is_stored_as_oid) {
        return Err(Report::not_supported(format!(
            "column \"{column}\" cannot be a distribution column"
        ))
        .detail(format!(
            "Values of type {} are hashed by OID, and OIDs differ between nodes.",
            type_name(culprit)
        ))
        .hint("Distribute by a column of another type, such as text."));
    }
    // SAFETY: the type cache raises only for types that do not exist.
    let entry = unsafe {
        &*pg_sys::lookup_type_cache(type_oid, pg_sys::TYPECACHE_HASH_EXTENDED_PROC as i32)
    };
    if entry.hash_extended_proc == pg_sys::InvalidOid {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_FUNCTION,
            format!("column \"{column}\" cannot be a distribution column"),
        )
        .detail(format!("Type {} cannot be hashed.", type_name(type_oid)))
        .hint("Distribute by a column whose type has a hash operator class."));
    }
    Ok(())
}

/// The type that stands for all whose equal values have the same hash as those of this one.
pub fn hashed_as(type_oid: pg_sys::Oid) -> pg_sys::Oid {
    match fdw::base_type(type_oid, -1).0 {
        pg_sys::INT2OID | pg_sys::INT4OID => pg_sys::INT8OID,
        pg_sys::VARCHAROID => pg_sys::TEXTOID,
        other => other,
    }
}

/// Refuses a key whose equal values could be in different partitions.
pub fn check_key_collation(
    column: &str,
    type_oid: pg_sys::Oid,
    collation: pg_sys::Oid,
) -> Result<(), Report> {
    let Some(culprit) = fdw::find_inconsistent_hash(type_oid, collation) else { return Ok(()) };
    Err(Report::not_supported(format!("column \"{column}\" cannot be a distribution column"))
        .detail(format!("Under a nondeterministic collation, equal values of type {} can have different hashes.", type_name(culprit)))
        .hint("Use type text or varchar with that collation."))
}
