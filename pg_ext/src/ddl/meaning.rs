//! The settings that give a statement's text its meaning.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};

use cluster::sharding::quote_identifier;
use pgrx::prelude::*;

use crate::lists::{elements, oids, text};
use crate::report::Report;

/// What the text of a statement depends on besides the catalogues.
const SETTINGS: [&CStr; 18] = [
    c"search_path",
    c"check_function_bodies",
    c"standard_conforming_strings",
    c"datestyle",
    c"intervalstyle",
    c"timezone",
    c"timezone_abbreviations",
    c"extra_float_digits",
    c"bytea_output",
    c"lc_monetary",
    c"array_nulls",
    c"xmloption",
    c"xmlbinary",
    c"transform_null_equals",
    c"backslash_quote",
    c"row_security",
    c"default_table_access_method",
    c"default_toast_compression",
];

/// Their values here, by name.
pub fn current_settings() -> Vec<(String, String)> {
    SETTINGS.into_iter().filter_map(read).collect()
}

/// The schemas in which names are looked up, also the implicit ones.
pub fn search_path() -> Vec<pg_sys::Oid> {
    // SAFETY: a guarded call, which returns a new list of OIDs.
    unsafe { oids(pg_sys::fetch_search_path(true)) }
}

/// The search path without the schemas that this node lacks or that the user may not use. On another node they could
/// hide what a statement names, or receive what it creates.
pub fn effective_search_path() -> String {
    // SAFETY: guarded calls, which return a new list of OIDs, and palloc'd names or null.
    let names = unsafe {
        oids(pg_sys::fetch_search_path(false))
            .into_iter()
            .map(|it| text(pg_sys::get_namespace_name_or_temp(it)))
    };
    names.map(|name| quote_identifier(&name)).collect::<Vec<_>>().join(", ")
}

/// The current settings with the effective search path, and those that a statement takes by SET … FROM CURRENT.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn settings_for(statement: *mut pg_sys::Node) -> Vec<(String, String)> {
    use pg_sys::NodeTag::*;
    // SAFETY: the caller's; casts follow the tags, and the grammar gives the option `set` such a statement.
    unsafe {
        let of_options = |options| {
            let sets =
                elements::<pg_sys::DefElem>(options).filter(|it| text((**it).defname) == "set");
            sets.map(|it| (*it).arg.cast()).collect()
        };
        let sets: Vec<*mut pg_sys::VariableSetStmt> = match (*statement).type_ {
            T_CreateFunctionStmt => {
                of_options((*statement.cast::<pg_sys::CreateFunctionStmt>()).options)
            }
            T_AlterFunctionStmt => {
                of_options((*statement.cast::<pg_sys::AlterFunctionStmt>()).actions)
            }
            T_AlterRoleSetStmt => vec![(*statement.cast::<pg_sys::AlterRoleSetStmt>()).setstmt],
            T_AlterDatabaseSetStmt => {
                vec![(*statement.cast::<pg_sys::AlterDatabaseSetStmt>()).setstmt]
            }
            _ => Vec::new(),
        };
        let taken =
            sets.into_iter().filter(|it| (**it).kind == pg_sys::VariableSetKind::VAR_SET_CURRENT);
        let taken = taken.filter_map(|it| read(CStr::from_ptr((*it).name)));
        let path = ("search_path".to_owned(), effective_search_path());
        // The last value of a setting counts.
        current_settings().into_iter().chain([path]).chain(taken).collect()
    }
}

/// `None` if there is no such setting.
fn read(name: &CStr) -> Option<(String, String)> {
    // SAFETY: guarded; the string is copied at once.
    let value = unsafe {
        let value = pg_sys::GetConfigOption(name.as_ptr(), true, false);
        (!value.is_null()).then(|| text(value))
    };
    Some((name.to_string_lossy().into_owned(), value?))
}

/// Runs `work` under some settings.
pub fn with_settings<R>(
    settings: &[(&str, &str)],
    work: impl FnOnce() -> Result<R, Report>,
) -> Result<R, Report> {
    // SAFETY: a nest level that is left below; an abort leaves it too.
    let level = unsafe { pg_sys::NewGUCNestLevel() };
    let done = settings.iter().try_for_each(|(name, value)| set(name, value)).and_then(|()| work());
    // SAFETY: the level of above.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    done
}

/// Puts one in force, within the current nest level of settings.
pub fn set(name: &str, value: &str) -> Result<(), Report> {
    let (Ok(c_name), Ok(c_value)) = (CString::new(name), CString::new(value)) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("invalid value for setting \"{name}\" in a command of another node"),
        ));
    };
    // SAFETY: NUL-terminated strings; an invalid value raises ERROR, which the
    // guard around us turns into a panic that unwinds.
    unsafe {
        pg_sys::set_config_option(
            c_name.as_ptr(),
            c_value.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_SAVE,
            true,
            0,
            false,
        );
    }
    Ok(())
}
