//! Which types travel in binary.
#![allow(unsafe_code)]

use pg::syscache;
use pgrx::pg_sys;

/// How a value is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The type's send and receive functions.
    Binary,
    /// The type's output and input functions.
    Text,
}

impl Format {
    /// The protocol's code.
    pub fn code(self) -> i16 {
        match self {
            Format::Text => 0,
            Format::Binary => 1,
        }
    }
}

/// True for objects whose OID is assigned by hand in PostgreSQL's sources: the
/// same on every server.
pub fn is_builtin(oid: pg_sys::Oid) -> bool {
    let oid = oid.to_u32();
    oid != 0 && oid < pg_sys::FirstGenbkiObjectId
}

/// The type under any domains, with its modifier.
pub fn base_type(type_oid: pg_sys::Oid, typmod: i32) -> (pg_sys::Oid, i32) {
    if is_common(type_oid) {
        return (type_oid, typmod);
    }
    let mut typmod = typmod;
    // SAFETY: `typmod` is writable, and the lookup raises an error for an unknown type.
    let base = unsafe { pg_sys::getBaseTypeAndTypmod(type_oid, &raw mut typmod) };
    (base, typmod)
}

/// How a base type travels. Text for types that a user made, for composites,
/// for types that name objects by OID, and for types whose send and receive functions are
/// missing or do not give every value back.
pub fn wire_format(base: pg_sys::Oid) -> Format {
    if is_common(base) || is_binary(base) && !has_inexact_binary_form(base) {
        Format::Binary
    } else {
        Format::Text
    }
}

/// Built-in arrays that do not survive send and receive: an empty vector is refused, and XML loses
/// its declaration. Release 0.2.0 sent and stored them in binary.
pub(super) fn has_inexact_binary_form(base: pg_sys::Oid) -> bool {
    matches!(
        base,
        pg_sys::INT2VECTOROID
            | pg_sys::INT2VECTORARRAYOID
            | pg_sys::OIDVECTOROID
            | pg_sys::OIDVECTORARRAYOID
            | pg_sys::XMLARRAYOID
    )
}

/// Whether a type is a common base type that travels in binary. This spares a catalogue lookup for each column of each
/// statement.
fn is_common(type_oid: pg_sys::Oid) -> bool {
    matches!(
        type_oid,
        pg_sys::BOOLOID
            | pg_sys::INT2OID
            | pg_sys::INT4OID
            | pg_sys::INT8OID
            | pg_sys::FLOAT4OID
            | pg_sys::FLOAT8OID
            | pg_sys::NUMERICOID
            | pg_sys::TEXTOID
            | pg_sys::VARCHAROID
            | pg_sys::BPCHAROID
            | pg_sys::BYTEAOID
            | pg_sys::DATEOID
            | pg_sys::TIMESTAMPOID
            | pg_sys::TIMESTAMPTZOID
            | pg_sys::UUIDOID
            | pg_sys::JSONBOID
            | pg_sys::TIDOID
    )
}

fn is_binary(base: pg_sys::Oid) -> bool {
    let kind = syscache::type_kind(base);
    if kind == pg_sys::TYPTYPE_ENUM {
        // An enum value is sent as its label in either format.
        return true;
    }
    // PostgreSQL 15.18 does not take the binary form of an empty tsquery.
    if !is_builtin(base) || names_an_object(base) || base == pg_sys::TSQUERYOID {
        return false;
    }
    // SAFETY: the form is read before its release.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(
            pg_sys::SysCacheIdentifier::TYPEOID as i32,
            pg_sys::Datum::from(base),
        );
        if tuple.is_null() {
            return false;
        }
        let form = pg_sys::GETSTRUCT!(tuple).get().cast::<pg_sys::FormData_pg_type>();
        let has_functions =
            (*form).typsend != pg_sys::InvalidOid && (*form).typreceive != pg_sys::InvalidOid;
        let kind = (*form).typtype as u8;
        let element = (*form).typelem;
        let is_array = (*form).typcategory as u8 == b'A' && (*form).typlen == -1;
        pg_sys::ReleaseSysCache(tuple);
        has_functions
            && match kind {
                b'b' if is_array && element != pg_sys::InvalidOid => is_binary(element),
                b'b' => true,
                b'r' => is_binary(pg_sys::get_range_subtype(base)),
                b'm' => is_binary(pg_sys::get_multirange_range(base)),
                _ => false,
            }
    }
}

/// `reg*` values are OIDs, which differ between nodes; as text they are names.
pub fn names_an_object(base: pg_sys::Oid) -> bool {
    matches!(
        base,
        pg_sys::REGPROCOID
            | pg_sys::REGPROCEDUREOID
            | pg_sys::REGOPEROID
            | pg_sys::REGOPERATOROID
            | pg_sys::REGCLASSOID
            | pg_sys::REGTYPEOID
            | pg_sys::REGROLEOID
            | pg_sys::REGNAMESPACEOID
            | pg_sys::REGCOLLATIONOID
            | pg_sys::REGCONFIGOID
            | pg_sys::REGDICTIONARYOID
    )
}
