//! Passwords of connection strings stay out of the server's log and of `pg_stat_activity`.
#![allow(unsafe_code)]

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_char};

use cluster::coming_from::servers::is_one;
use cluster::without_passwords;
use pgrx::pg_sys;

use super::session_settings::set_local;

static mut PREVIOUS: pg_sys::emit_log_hook_type = None;

/// Installs the hook that removes passwords from reports. Called once, at load.
pub fn init() {
    // SAFETY: as for every hook, set before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::emit_log_hook;
        pg_sys::emit_log_hook = Some(clean);
    }
}

/// A text about shardman without passwords; `None` if it has none.
unsafe fn cleaned(text: *const c_char) -> Option<CString> {
    if text.is_null() {
        return None;
    }
    // SAFETY: a string with a NUL at its end.
    let text = unsafe { CStr::from_ptr(text) }.to_string_lossy();
    // JOIN CLUSTER ON … is a syntax error, and may name a password.
    let is_ours = matches!(&text, Cow::Borrowed(text) if text.contains("shardman") || is_one(text));
    is_ours.then(|| without_passwords(&text)).flatten().and_then(|clean| CString::new(clean).ok())
}

/// Changes a report on its way into the log and to the client. It raises nothing.
unsafe extern "C-unwind" fn clean(report: *mut pg_sys::ErrorData) {
    // SAFETY: called with a report that is open; its memory context outlives it; a text that is put in
    // place of another one is a copy there.
    unsafe {
        for part in [&raw mut (*report).message, &raw mut (*report).detail] {
            if let Some(clean) = cleaned(*part) {
                *part = pg_sys::MemoryContextStrdup((*report).assoc_context, clean.as_ptr());
            }
        }
        // The log shows the statement itself below an error.
        if !(*report).hide_stmt && cleaned(pg_sys::debug_query_string).is_some() {
            (*report).hide_stmt = true;
        }
        if let Some(previous) = PREVIOUS {
            previous(report);
        }
    }
}

/// Called by a function that is given a password, whatever the statement looks like that calls it: from
/// now on others see that without it, and errors are logged without the statement.
pub fn hide_statement() {
    set_local(c"log_min_error_statement", c"panic");
    // SAFETY: `debug_query_string` is null or the text of the client's message, and the activity is copied.
    unsafe {
        if pg_sys::debug_query_string.is_null() {
            return;
        }
        let shown = CStr::from_ptr(pg_sys::debug_query_string).to_string_lossy();
        if let Some(Ok(clean)) = without_passwords(&shown).map(CString::new) {
            pg_sys::pgstat_report_activity(pg_sys::BackendState::STATE_RUNNING, clean.as_ptr());
        }
    }
}
