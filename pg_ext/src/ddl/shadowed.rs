//! Names that mean a temporary object in this session and a permanent one on other nodes.
#![allow(unsafe_code)]

use std::ffi::CString;

use cluster::sql_text::unqualified_names;
use pgrx::prelude::*;

use crate::lists::oids;
use crate::report::Report;

/// Refuses the text of a statement that other nodes are to run, if it has such a name. The text
/// does not tell a table's name from a column's, so some statements are refused needlessly.
pub fn check(statement: &str) -> Result<(), Report> {
    // SAFETY: guarded calls, which return a new list of OIDs and read backend state.
    let (path, is_temporary) =
        unsafe { (oids(pg_sys::fetch_search_path(true)), |it| pg_sys::isTempNamespace(it)) };
    if !path.iter().any(|schema| is_temporary(*schema)) {
        return Ok(());
    }
    let is_shadowed = |name: &String| {
        let mut schemas = path.iter().filter(|schema| has_relation_or_type(**schema, name));
        schemas.next().is_some_and(|first| is_temporary(*first)) && schemas.next().is_some()
    };
    let Some(name) = unqualified_names(statement).into_iter().find(is_shadowed) else {
        return Ok(());
    };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot use the name \"{name}\" on all nodes while a temporary object has it"),
    )
    .detail("It hides a permanent table or type in this session only, so other nodes would find another object.")
    .hint("Write the name with its schema, or run the statement in a session without the temporary object."))
}

fn has_relation_or_type(schema: pg_sys::Oid, name: &str) -> bool {
    // SAFETY: guarded call that only reads the bytes of `name`.
    let length = unsafe {
        pg_sys::pg_mbcliplen(
            name.as_ptr().cast(),
            name.len() as i32,
            pg_sys::NAMEDATALEN as i32 - 1,
        )
    };
    let Ok(name) = CString::new(&name.as_bytes()[..length as usize]) else { return false };
    // SAFETY: guarded look-ups by a NUL-terminated name of at most NAMEDATALEN bytes.
    unsafe {
        pg_sys::get_relname_relid(name.as_ptr(), schema) != pg_sys::InvalidOid
            || pg_sys::SearchSysCacheExists(
                pg_sys::SysCacheIdentifier::TYPENAMENSP as i32,
                name.as_ptr().into(),
                schema.into(),
                0.into(),
                0.into(),
            )
    }
}
