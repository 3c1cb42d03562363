//! Finding the extension's own functions.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pgrx::pg_sys;

use super::list_of;

/// A function of the schema `shardman`; `None` if the extension in this database is missing or too old.
pub fn own_function(name: &CStr, arguments: &[pg_sys::Oid]) -> Option<pg_sys::Oid> {
    // SAFETY: guarded look-ups; the list and its strings are made here.
    let oid = unsafe {
        if pg_sys::get_namespace_oid(c"shardman".as_ptr(), true) == pg_sys::InvalidOid {
            return None;
        }
        let string = |part: &CStr| pg_sys::makeString(pg_sys::pstrdup(part.as_ptr()));
        let name = list_of([string(c"shardman"), string(name)]);
        pg_sys::LookupFuncName(name, arguments.len() as i32, arguments.as_ptr(), true)
    };
    (oid != pg_sys::InvalidOid).then_some(oid)
}
