//! What values of a type are made of, and which settings their text therefore depends on.

use cluster::environment::{self, Setting};
use pg::syscache;
use pgrx::{PgTupleDesc, pg_sys};

use super::format::{base_type, is_builtin, names_an_object};

/// The first scalar type for which `is_wanted` holds, among the type itself and all that its
/// domains, arrays, ranges and composites contain.
pub fn find_within(
    type_oid: pg_sys::Oid,
    is_wanted: &dyn Fn(pg_sys::Oid) -> bool,
) -> Option<pg_sys::Oid> {
    let (base, _) = base_type(type_oid, -1);
    match parts_of(base) {
        None => is_wanted(base).then_some(base),
        Some(parts) => parts.into_iter().find_map(|part| find_within(part, is_wanted)),
    }
}

/// The type and all that it contains at any depth, with base types in the place of domains.
pub fn all_within(type_oid: pg_sys::Oid) -> Vec<pg_sys::Oid> {
    let (base, _) = base_type(type_oid, -1);
    parts_of(base).into_iter().flatten().flat_map(all_within).chain([base]).collect()
}

/// The first scalar type within a type whose equal values may hash differently under `collation`. Only `text` and
/// `varchar` follow a nondeterministic collation: `name` and `citext` ignore it, and `character` hashes its padding.
#[allow(unsafe_code)]
pub fn find_inconsistent_hash(
    type_oid: pg_sys::Oid,
    collation: pg_sys::Oid,
) -> Option<pg_sys::Oid> {
    let (base, _) = base_type(type_oid, -1);
    let collation = match syscache::type_kind(base) {
        pg_sys::TYPTYPE_COMPOSITE => {
            let descriptor = PgTupleDesc::for_composite_type_by_oid(base)?;
            let mut fields = descriptor.iter().filter(|field| !field.is_dropped());
            return fields.find_map(|it| find_inconsistent_hash(it.atttypid, it.attcollation));
        }
        // SAFETY: a guarded catalogue lookup of a range type.
        pg_sys::TYPTYPE_RANGE => unsafe { pg_sys::get_range_collation(base) },
        _ => collation,
    };
    if let Some(parts) = parts_of(base) {
        return parts.into_iter().find_map(|part| find_inconsistent_hash(part, collation));
    }
    let is_consistent = collation == pg_sys::InvalidOid
        || [pg_sys::TEXTOID, pg_sys::VARCHAROID].contains(&base)
        || syscache::is_deterministic(collation);
    (!is_consistent).then_some(base)
}

/// Whether a type is a domain or contains one, at any depth.
pub(super) fn has_domain(type_oid: pg_sys::Oid) -> bool {
    !is_builtin(type_oid)
        && (base_type(type_oid, -1).0 != type_oid
            || parts_of(type_oid).into_iter().flatten().any(has_domain))
}

/// Whether a type is an array of a domain with constraints. Another node would check the elements again, and an outer
/// join makes nulls that they may not allow.
#[allow(unsafe_code)]
pub fn has_checked_elements(type_oid: pg_sys::Oid) -> bool {
    if is_builtin(type_oid) {
        return false;
    }
    let element = syscache::element_type(base_type(type_oid, -1).0);
    // SAFETY: a guarded lookup of a type that exists; it returns false for one that is no domain.
    element != pg_sys::InvalidOid
        && (unsafe { pg_sys::DomainHasConstraints(element) } || has_checked_elements(element))
}

/// The types of the elements, bounds or fields of a type that is no domain; `None` for a scalar one.
#[allow(unsafe_code)]
fn parts_of(base: pg_sys::Oid) -> Option<Vec<pg_sys::Oid>> {
    // SAFETY: guarded catalogue lookups of a type that exists.
    let inner = unsafe {
        match pg_sys::get_typtype(base) as u8 {
            pg_sys::TYPTYPE_RANGE => pg_sys::get_range_subtype(base),
            pg_sys::TYPTYPE_MULTIRANGE => pg_sys::get_multirange_range(base),
            pg_sys::TYPTYPE_COMPOSITE => {
                let descriptor = PgTupleDesc::for_composite_type_by_oid(base)?;
                let fields = descriptor.iter().filter(|field| !field.is_dropped());
                return Some(fields.map(|field| field.atttypid).collect());
            }
            _ => pg_sys::get_element_type(base),
        }
    };
    (inner != pg_sys::InvalidOid).then(|| vec![inner])
}

/// Whether values of a scalar type are made of OIDs, which differ between nodes for the same value.
pub fn is_stored_as_oid(base: pg_sys::Oid) -> bool {
    has_names(base) || syscache::type_kind(base) == pg_sys::TYPTYPE_ENUM
}

/// Whether the text of a scalar type's values has names of objects or roles.
pub fn has_names(base: pg_sys::Oid) -> bool {
    names_an_object(base) || base == pg_sys::ACLITEMOID
}

/// The reader of a value's text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// A session that runs this session's statement, and has its time zone and currency.
    Statement,
    /// Any process of any node at any time. The text may be compared byte by byte.
    Anyone,
}

/// The settings to print values of a type under, in addition to `TransmissionModes::enter`.
pub(super) fn settings_to_print(type_oid: pg_sys::Oid, audience: Audience) -> Vec<Setting> {
    let has = |is_wanted: &dyn Fn(pg_sys::Oid) -> bool| find_within(type_oid, is_wanted).is_some();
    let is_for_anyone = audience == Audience::Anyone;
    let matters = |(name, _): &Setting| match *name {
        // An extension's type may print either.
        "TimeZone" => has(&|it| it == pg_sys::TIMESTAMPTZOID || !is_builtin(it)),
        "bytea_output" => has(&|it| it == pg_sys::BYTEAOID || !is_builtin(it)),
        "lc_monetary" => has(&|it| it == pg_sys::MONEYOID),
        _ => false,
    };
    let values = environment::VALUES.iter().copied().filter(|it| is_for_anyone && matters(it));
    // The name of an object is printed without its schema if that is in the path.
    values.chain(has(&names_an_object).then_some(environment::SEARCH_PATH)).collect()
}

/// The settings under which the text of a type's values is read.
pub(super) fn settings_to_read(type_oid: pg_sys::Oid, audience: Audience) -> Vec<Setting> {
    let has = |wanted: pg_sys::Oid| find_within(type_oid, &|it| it == wanted).is_some();
    let matters = |(name, _): &Setting| match *name {
        "xmloption" => has(pg_sys::XMLOID),
        "lc_monetary" => audience == Audience::Anyone && has(pg_sys::MONEYOID),
        _ => false,
    };
    environment::VALUES.iter().copied().filter(matters).collect()
}
