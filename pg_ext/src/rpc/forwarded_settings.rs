//! The settings of the client's session, which the coordinator forwards and which apply here to what it sends.
//!
//! They stay from transaction to transaction, and nothing else does: what a function
//! has set here is undone when its transaction ends. On one server it would stay, but
//! the next transaction may come from elsewhere in the same session.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{CStr, CString};

use fdw::session::{OWN_STYLES, UNCHECKED_SETTINGS, Variable, all_variables};
use pg::guc::set_setting;
use pg::{Report, guc};
use pgrx::prelude::*;

use crate::node::session_settings::set;

/// Name and value.
pub type Setting = (CString, CString);

thread_local! {
    /// The settings that the coordinator has forwarded last.
    static FORWARDED: RefCell<Vec<Setting>> = const { RefCell::new(Vec::new()) };
    /// The names of all settings that were ever forwarded. Which of them are in force depends on savepoints.
    static KNOWN: RefCell<Vec<CString>> = const { RefCell::new(Vec::new()) };
}

/// Puts settings in force, and resets those that were forwarded before and are not among them.
pub fn put_in_force(settings: Vec<Setting>) -> Result<(), Report> {
    let is_forwarded = |name: &CString| settings.iter().any(|(forwarded, _)| forwarded == name);
    let ended: Vec<_> = KNOWN
        .with_borrow(|known| known.iter().filter(|name| !is_forwarded(name)).cloned().collect());
    for name in ended.iter().filter(|name| !is_reserved(name)) {
        set(name, None);
    }
    let unchecked = settings.iter().filter(|(name, _)| name.as_c_str() == UNCHECKED_SETTINGS);
    let unchecked: Vec<_> =
        unchecked.flat_map(|(_, names)| names.to_bytes().split(|it| *it == b',')).collect();
    let is_new = |(name, value): &&Setting| !is_in_force(name, value) && !is_reserved(name);
    for (name, value) in settings.iter().filter(is_new) {
        match unchecked.contains(&name.to_bytes()) {
            true => set_without_rights(name, value),
            // The coordinator has checked the privilege to set it.
            false => set(name, Some(value)),
        }
    }
    KNOWN.with_borrow_mut(|known| {
        for (name, _) in &settings {
            if !known.contains(name) {
                known.push(name.clone());
            }
        }
    });
    FORWARDED.set(settings);
    show_as_node_session();
    Ok(())
}

/// Whether a function has changed what the next transaction relies on. Raises nothing.
pub fn have_changed() -> bool {
    !all_variables(|variable| !variable.is_touched() || is_as_forwarded(variable))
}

/// Undoes what the committing transaction has set, except for the forwarded settings.
pub fn restore_forwarded() -> Result<(), Report> {
    const OUTERMOST: i32 = 1;
    // SAFETY: the transaction's own level of settings is ended as an abort ends it and begun again, so that COMMIT
    // finds one. What the transaction is stays.
    unsafe {
        let (level, is_read_only, is_deferrable) =
            (pg_sys::XactIsoLevel, pg_sys::XactReadOnly, pg_sys::XactDeferrable);
        pg_sys::AtEOXact_GUC(false, OUTERMOST);
        pg_sys::NewGUCNestLevel();
        pg_sys::XactIsoLevel = level;
        pg_sys::XactReadOnly = is_read_only;
        pg_sys::XactDeferrable = is_deferrable;
    }
    put_in_force(FORWARDED.take())
}

/// Whether a setting that the transaction has changed has its forwarded value, or else its initial one, or is a
/// property of the transaction itself.
fn is_as_forwarded(variable: Variable) -> bool {
    let name = variable.name();
    if name.to_bytes().starts_with(b"transaction_") {
        return true;
    }
    let forwarded = FORWARDED.with_borrow(|forwarded| {
        forwarded
            .iter()
            .find(|(forwarded, _)| forwarded.as_c_str() == name)
            .map(|(_, value)| value.clone())
    });
    let value = variable.print(&variable.value());
    match forwarded {
        Some(forwarded) => forwarded.to_bytes() == value,
        // SAFETY: a setting that exists; a string or null.
        None => unsafe {
            let initial = pg_sys::GetConfigOptionResetString(name.as_ptr());
            let initial = if initial.is_null() { c"" } else { CStr::from_ptr(initial) };
            initial.to_bytes() == value
        },
    }
}

fn is_in_force(name: &CStr, value: &CStr) -> bool {
    // SAFETY: `name` is a C string; the result is one, too, or null for an unknown setting.
    unsafe {
        let present = pg_sys::GetConfigOption(name.as_ptr(), true, false);
        !present.is_null() && CStr::from_ptr(present) == value
    }
}

/// Whether a library that is loaded here has reserved the prefix of a name that it does not define. PostgreSQL removes
/// such a setting when it loads the library, which the client's session need not have done.
fn is_reserved(name: &CStr) -> bool {
    // SAFETY: `name` is a C string. A reset that is only checked changes no value; it returns 0 for an invalid name.
    unsafe {
        name.to_bytes().contains(&b'.')
            && pg_sys::GetConfigOption(name.as_ptr(), true, false).is_null()
            && pg_sys::set_config_option(
                name.as_ptr(),
                std::ptr::null(),
                pg_sys::GucContext::PGC_SUSET,
                pg_sys::GucSource::PGC_S_SESSION,
                pg_sys::GucAction::GUC_ACTION_SET,
                false,
                pg_sys::DEBUG5 as i32,
                false,
            ) == 0
    }
}

/// If the setting takes a privilege, it is left as it is with a warning, as when PostgreSQL loads its library.
fn set_without_rights(name: &CStr, value: &CStr) {
    // SAFETY: strings are copied. No role has the invalid OID, so only the privileges of PUBLIC count.
    unsafe {
        pg_sys::set_config_option_ext(
            name.as_ptr(),
            value.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::InvalidOid,
            pg_sys::GucAction::GUC_ACTION_SET,
            true,
            pg_sys::WARNING as i32,
            false,
        );
    }
}

/// Has values printed as in the client's session, within a statement whose results are printed in their exact form.
/// Returns the nest level of settings to end afterwards, if the two differ.
pub fn use_clients_styles() -> Result<Option<i32>, Report> {
    let styles = guc::value_of(OWN_STYLES);
    if styles.is_empty() {
        return Ok(None);
    }
    // SAFETY: counts up a variable of the backend; an abort ends the level, too.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    for (name, value) in styles.split(';').filter_map(|it| it.split_once('=')) {
        if !is_set_by_function(name) {
            set_setting(name, value)?;
        }
    }
    Ok(Some(level))
}

/// Whether the SET clause of a running function has given a setting its value.
fn is_set_by_function(name: &str) -> bool {
    !all_variables(|it| it.name().to_bytes() != name.as_bytes() || !it.is_saved())
}

/// Functions find the client's application_name; pg_stat_activity goes on to show whose
/// session this is.
fn show_as_node_session() {
    // SAFETY: a setting that there is, whose first value the other node gave.
    unsafe {
        let name = pg_sys::GetConfigOptionResetString(c"application_name".as_ptr());
        if !name.is_null() {
            pg_sys::pgstat_report_appname(name);
        }
    }
}
