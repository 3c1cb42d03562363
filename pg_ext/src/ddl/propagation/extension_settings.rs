//! Loads the library of an extension whose setting a statement stores with a function, a role or a database.
//!
//! PostgreSQL lets only superusers store a setting that it does not know. The client's session knew it, but the session
//! that repeats the statement may never have used the extension.
#![allow(unsafe_code)]

use std::ffi::CString;

use pg::lists::cells;
use pg::strings::text_of;
use pg::{Report, session};
use pgrx::pg_sys::{self, Node, NodeTag, VariableSetStmt};

use crate::catalog::queries;

const LIBRARY: &str = "
SELECT min(p.probin)
FROM pg_extension AS e
JOIN pg_depend AS d ON d.refclassid = 'pg_extension'::regclass AND d.refobjid = e.oid AND d.deptype = 'e'
JOIN pg_proc AS p ON d.classid = 'pg_proc'::regclass AND d.objid = p.oid
WHERE e.extname = $1";

/// Makes the settings that a statement stores known, if their prefix is the name of an extension.
///
/// # Safety
/// `statement` is a valid utility statement.
pub unsafe fn define(statement: *mut Node) -> Result<(), Report> {
    // SAFETY: `statement` is valid, and the name of a setting is null or a C string.
    let names = unsafe { stored_by(statement).into_iter().map(|it| text_of((*it).name)) };
    for name in names.filter(|_| !session::is_superuser()) {
        let Some((extension, _)) = name.split_once('.') else { continue };
        let extension = extension.to_ascii_lowercase();
        let library = queries::look_up_pinned::<String>(LIBRARY, &[extension.into()])?;
        if let Some(library) = library.and_then(|it| CString::new(it).ok()) {
            // SAFETY: a guarded call with a C string. Any call of the extension's functions loads the same file.
            unsafe { pg_sys::load_file(library.as_ptr(), false) };
        }
    }
    Ok(())
}

/// SAFETY: `statement` is a valid utility statement.
unsafe fn stored_by(statement: *mut Node) -> Vec<*mut VariableSetStmt> {
    // SAFETY: the casts follow the tags, and the options of a function are `DefElem`s.
    unsafe {
        let options = match (*statement).type_ {
            NodeTag::T_CreateFunctionStmt => {
                (*statement.cast::<pg_sys::CreateFunctionStmt>()).options
            }
            NodeTag::T_AlterFunctionStmt => {
                (*statement.cast::<pg_sys::AlterFunctionStmt>()).actions
            }
            NodeTag::T_AlterRoleSetStmt => {
                return vec![(*statement.cast::<pg_sys::AlterRoleSetStmt>()).setstmt];
            }
            NodeTag::T_AlterDatabaseSetStmt => {
                return vec![(*statement.cast::<pg_sys::AlterDatabaseSetStmt>()).setstmt];
            }
            _ => return Vec::new(),
        };
        cells::<pg_sys::DefElem>(options)
            .map(|it| (*it).arg)
            .filter(|it| pg::nodes::is_a(*it, NodeTag::T_VariableSetStmt))
            .map(|it| it.cast())
            .collect()
    }
}
