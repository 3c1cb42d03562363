//! Adds hints to PostgreSQL's errors about the statements and names of other systems.

use std::ffi::{CStr, c_int};

use cluster::coming_from::hints;
use pg::compat::raw;
use pgrx::prelude::*;

/// Adds a hint to the open report, if there is one for its statement. A frame without destructors.
///
/// # Safety
/// Called by errfinish with a report open.
#[allow(unsafe_code)]
pub unsafe fn add_hint() {
    const SYNTAX: c_int = PgSqlErrorCode::ERRCODE_SYNTAX_ERROR as c_int;
    const NO_FUNCTION: c_int = PgSqlErrorCode::ERRCODE_UNDEFINED_FUNCTION as c_int;
    const NO_TABLE: c_int = PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE as c_int;
    const NOT_AVAILABLE: c_int = PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED as c_int;
    // SAFETY: a report is open; the text of the client's message ends with a NUL and outlives the report, and the
    // setter copies its argument.
    unsafe {
        let find = match raw::geterrcode() {
            SYNTAX => hints::after_syntax_error,
            NO_FUNCTION | NO_TABLE => hints::after_missing_name,
            NOT_AVAILABLE => hints::after_missing_extension,
            _ => return,
        };
        if pg_sys::debug_query_string.is_null() {
            return;
        }
        let message = CStr::from_ptr(pg_sys::debug_query_string).to_str();
        if let Some(hint) = message.ok().and_then(find) {
            raw::errhint(hint.as_ptr());
        }
    }
}
