//! The functions of the extension that statements of the nodes call.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg::functions::own_function;
use pgrx::pg_sys;

/// `begin_exchange(group)`: an [`Exchange`](cluster::sharding::Exchange) as text.
pub fn begin_exchange() -> Option<pg_sys::Oid> {
    own_function(c"begin_exchange", &[pg_sys::INT8OID])
}

/// `scatter(exchange, table, key, VARIADIC columns)`: what this node keeps, as text.
pub fn scatter() -> Option<pg_sys::Oid> {
    own_function(c"scatter", &[pg_sys::TEXTOID, pg_sys::INT4OID, pg_sys::TEXTOID, pg_sys::ANYOID])
}

/// `exchanged(exchange, table, kept, estimate)`: the rows for this node.
pub fn exchanged() -> Option<pg_sys::Oid> {
    let text = pg_sys::TEXTOID;
    own_function(c"exchanged", &[text, pg_sys::INT4OID, text, text])
}

/// Whether a function is [`exchanged`].
pub fn is_exchanged(function: pg_sys::Oid) -> bool {
    if function.to_u32() < pg_sys::FirstNormalObjectId {
        return false;
    }
    // SAFETY: guarded lookups; a palloc'd name or null.
    let name = unsafe { pg_sys::get_func_name(function) };
    // SAFETY: a name that is not null is a C string.
    !name.is_null()
        && unsafe { CStr::from_ptr(name) } == c"exchanged"
        && exchanged() == Some(function)
}
