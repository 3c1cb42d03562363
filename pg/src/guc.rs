//! Reads configuration parameters, and sets them for the length of a piece of work.

use std::ffi::{CStr, CString};

use cluster::identifier::quote_identifier;
use pgrx::prelude::*;

use crate::error::report::Report;
use crate::lists::oids;
use crate::strings::text_of;

/// The schemas in which names are looked up, also the implicit ones.
#[allow(unsafe_code)]
pub fn search_path() -> Vec<pg_sys::Oid> {
    // SAFETY: a guarded call, which returns a new list of OIDs.
    unsafe { oids(pg_sys::fetch_search_path(true)) }
}

/// The search path without the schemas that this node lacks or that the user may not use. On another node they could
/// hide what a statement names, or receive what it creates.
#[allow(unsafe_code)]
pub fn effective_search_path() -> String {
    // SAFETY: guarded calls, which return a new list of OIDs, and palloc'd names or null.
    let names = unsafe {
        oids(pg_sys::fetch_search_path(false))
            .into_iter()
            .map(|it| text_of(pg_sys::get_namespace_name_or_temp(it)))
    };
    names.map(|name| quote_identifier(&name)).collect::<Vec<_>>().join(", ")
}

/// The name and value of a setting; `None` if there is no such setting.
#[allow(unsafe_code)]
pub fn read_setting(name: &CStr) -> Option<(String, String)> {
    // SAFETY: the string is copied at once.
    let value = unsafe {
        let value = pg_sys::GetConfigOption(name.as_ptr(), true, false);
        (!value.is_null()).then(|| text_of(value))
    };
    Some((name.to_string_lossy().into_owned(), value?))
}

/// Runs `work` under some settings.
#[allow(unsafe_code)]
pub fn with_settings<R>(
    settings: &[(&str, &str)],
    work: impl FnOnce() -> Result<R, Report>,
) -> Result<R, Report> {
    // SAFETY: a nest level that is left below; an abort leaves it too.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    let done = settings
        .iter()
        .try_for_each(|(name, value)| set_setting(name, value))
        .and_then(|()| work());
    // SAFETY: `level` is the nest level that this function has opened.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    done
}

/// Runs `work`, and undoes all that it has set, also with SET.
#[allow(unsafe_code)]
pub fn undoing_changes<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: the level ends below, or with the transaction.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    let value = work();
    // SAFETY: `level` is the nest level that this function has opened.
    unsafe { pg_sys::AtEOXact_GUC(false, level) };
    value
}

/// Sets a configuration parameter until the current GUC nest level ends.
pub fn set_setting(name: &str, value: &str) -> Result<(), Report> {
    let (Ok(c_name), Ok(c_value)) = (CString::new(name), CString::new(value)) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("invalid value for setting \"{name}\" in a command of another node"),
        ));
    };
    set_saved(&c_name, &c_value);
    Ok(())
}

/// Like [`set_setting`] for C strings. Raises an error for an invalid value.
#[allow(unsafe_code)]
pub fn set_saved(name: &CStr, value: &CStr) {
    let (name, value, action) = (name.as_ptr(), value.as_ptr(), pg_sys::GucAction::GUC_ACTION_SAVE);
    let (context, source) = (pg_sys::GucContext::PGC_USERSET, pg_sys::GucSource::PGC_S_SESSION);
    // SAFETY: both are C strings, which PostgreSQL copies.
    unsafe { pg_sys::set_config_option(name, value, context, source, action, true, 0, false) };
}

/// The value of a setting; empty if there is no such setting.
#[allow(unsafe_code)]
pub fn value_of(name: &CStr) -> String {
    // SAFETY: the lookup returns a C string or null.
    unsafe { text_of(pg_sys::GetConfigOption(name.as_ptr(), true, false)) }
}
