//! Reading the values of copies from their text.
//!
//! A domain's input function checks all of its constraints, also those that are NOT VALID, which rows
//! of the partition need not satisfy. The partition's node has checked what had to be, so values of
//! domains are read by the input functions of their base types.

use std::ffi::CStr;

use pg::{Report, rows, syscache, transaction};
use pgrx::prelude::*;

use crate::catalog::queries;

/// The input function of a type, or of the base type of a domain.
pub struct Input {
    function: pg_sys::FmgrInfo,
    argument: pg_sys::Oid,
    typmod: i32,
}

impl Input {
    /// Looks the function up. It can be used as long as the current memory context lives.
    #[allow(unsafe_code)]
    pub fn of(type_id: pg_sys::Oid, mut typmod: i32) -> Input {
        let (mut input, mut argument) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        let mut function = pg_sys::FmgrInfo::default();
        // SAFETY: the lookups write only to these local variables; an unknown type raises an error.
        unsafe {
            let base = pg_sys::getBaseTypeAndTypmod(type_id, &raw mut typmod);
            pg_sys::getTypeInputInfo(base, &raw mut input, &raw mut argument);
            pg_sys::fmgr_info(input, &raw mut function);
        }
        Input { function, argument, typmod }
    }

    /// The value of a text, in the current memory context.
    ///
    /// # Safety
    /// The memory context in which [`Input::of`] was called still lives.
    #[allow(unsafe_code)]
    pub unsafe fn read(&mut self, text: &CStr) -> pg_sys::Datum {
        let text = text.as_ptr().cast_mut();
        // SAFETY: the function's cache is in that context; input functions copy from the C string.
        unsafe {
            pg_sys::InputFunctionCall(&raw mut self.function, text, self.argument, self.typmod)
        }
    }
}

/// Runs `work` while the columns of a copy have the base types of their domains, for a COPY FROM that
/// chooses its input functions then. The table is locked, and no other transaction sees the change.
pub fn with_base_types<R>(copy: pg_sys::Oid, work: impl FnOnce() -> R) -> Result<R, Report> {
    let domains = domains_of(copy)?;
    domains
        .iter()
        .try_for_each(|(column, domain)| set_type(copy, column, syscache::base_type(*domain)))?;
    let result = work();
    domains.iter().try_for_each(|(column, domain)| set_type(copy, column, *domain))?;
    Ok(result)
}

/// The names of the columns that have a domain as their type, each with the domain.
fn domains_of(table: pg_sys::Oid) -> Result<Vec<(String, pg_sys::Oid)>, Report> {
    let rows = queries::read_latest(
        pg_sys::AttributeRelationId,
        "SELECT a.attname, t.oid
         FROM pg_catalog.pg_attribute AS a JOIN pg_catalog.pg_type AS t ON t.oid OPERATOR(pg_catalog.=) a.atttypid
         WHERE a.attrelid OPERATOR(pg_catalog.=) $1 AND t.typtype OPERATOR(pg_catalog.=) 'd'",
        &[table.into()],
    )?;
    rows::parse_all(&rows)
}

fn set_type(table: pg_sys::Oid, column: &str, type_id: pg_sys::Oid) -> Result<(), Report> {
    let sql = "UPDATE pg_attribute SET atttypid = $3 WHERE attrelid = $1 AND attname = $2::name";
    queries::write_pinned(sql, &[table.into(), column.into(), type_id.into()])?;
    // Rebuilds the table's cache entry.
    transaction::next_command();
    Ok(())
}
