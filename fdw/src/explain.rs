//! Properties that EXPLAIN shows.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};

use pg::strings::text_of;
use pgrx::pg_sys;

use crate::cluster_map;
use crate::placement::Placement;

/// Shows the property `Node`, with the name of the node or foreign server.
///
/// # Safety
/// `es` is the state of the running EXPLAIN.
pub unsafe fn node(es: *mut pg_sys::ExplainState, placement: Placement) {
    // SAFETY: the lookups take any OID, and their results are copied at once.
    let name = match placement {
        Placement::Node(node) => cluster_map::map()
            .and_then(|m| m.endpoint(node).ok())
            .map_or_else(|| node.to_string(), |endpoint| endpoint.name),
        Placement::Server(server) => unsafe {
            text_of((*pg_sys::GetForeignServer(server)).servername)
        },
    };
    // SAFETY: `es` is the state of the running EXPLAIN.
    unsafe { text(es, c"Node", name.as_bytes()) }
}

/// # Safety
/// `es` is the state of the running EXPLAIN.
pub unsafe fn text(es: *mut pg_sys::ExplainState, label: &CStr, value: &[u8]) {
    let value = CString::new(value).unwrap_or_default();
    // SAFETY: both strings are read during the call.
    unsafe { pg_sys::ExplainPropertyText(label.as_ptr(), value.as_ptr(), es) }
}

/// # Safety
/// `es` is the state of the running EXPLAIN.
pub unsafe fn integer(es: *mut pg_sys::ExplainState, label: &CStr, value: i64) {
    // SAFETY: the label is read during the call.
    unsafe { pg_sys::ExplainPropertyInteger(label.as_ptr(), std::ptr::null(), value, es) }
}
