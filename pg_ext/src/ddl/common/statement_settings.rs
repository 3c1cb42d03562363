//! The settings that give a statement's text its meaning.

use std::ffi::CStr;

use pg::guc::{effective_search_path, read_setting};
use pg::lists::cells;
use pg::strings::text_of;
use pgrx::prelude::*;

/// The settings that the meaning of a statement depends on besides the catalogues.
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

/// The names and current values of [`SETTINGS`].
pub fn current_settings() -> Vec<(String, String)> {
    SETTINGS.into_iter().filter_map(read_setting).collect()
}

/// The current settings with the effective search path, and those that a statement takes by SET … FROM CURRENT.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn settings_for(statement: *mut pg_sys::Node) -> Vec<(String, String)> {
    use pg_sys::NodeTag::*;
    // SAFETY: `statement` is a valid utility statement; casts follow the tags, and the grammar gives the option `set`
    // such a statement.
    unsafe {
        let of_options = |options| {
            let sets =
                cells::<pg_sys::DefElem>(options).filter(|it| text_of((**it).defname) == "set");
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
        let taken = taken.filter_map(|it| read_setting(CStr::from_ptr((*it).name)));
        let path = ("search_path".to_owned(), effective_search_path());
        // The last value of a setting counts.
        current_settings().into_iter().chain([path]).chain(taken).collect()
    }
}
