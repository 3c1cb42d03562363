//! How values of a type are compared.

use pgrx::pg_sys;

/// The type's default equality operator, which `json` and `point` lack.
#[allow(unsafe_code)]
pub fn equality_operator(type_oid: pg_sys::Oid) -> Option<pg_sys::Oid> {
    let wanted = pg_sys::TYPECACHE_EQ_OPR as i32;
    // SAFETY: the call is guarded, and entries of the type cache live as long as the process.
    let operator = unsafe { (*pg_sys::lookup_type_cache(type_oid, wanted)).eq_opr };
    (operator != pg_sys::InvalidOid).then_some(operator)
}
