//! Changes settings of this session on the extension's behalf, without a check of the user's privileges.

use std::ffi::CStr;

use pgrx::pg_sys::{self, GucAction, GucContext, GucSource};

/// Acts as SET, or as RESET if there is no value.
pub fn set(name: &CStr, value: Option<&CStr>) {
    change(name, value, GucAction::GUC_ACTION_SET);
}

/// Acts as SET LOCAL.
pub fn set_local(name: &CStr, value: &CStr) {
    change(name, Some(value), GucAction::GUC_ACTION_LOCAL);
}

#[allow(unsafe_code)]
fn change(name: &CStr, value: Option<&CStr>, action: GucAction::Type) {
    let (name, value) = (name.as_ptr(), value.map_or(std::ptr::null(), CStr::as_ptr));
    let (context, source) = (GucContext::PGC_SUSET, GucSource::PGC_S_SESSION);
    // SAFETY: `name` is a C string and `value` is one or null; PostgreSQL copies both.
    unsafe { pg_sys::set_config_option(name, value, context, source, action, true, 0, false) };
}
