//! The key word ONLY before the name of a sharded table has no effect.
//!
//! To its users a sharded table is one table, and pg_dump writes ONLY in every statement about a plain table.
//! PostgreSQL would apply such a statement to the parent without its partitions: a primary key would not be enforced.
//! Partitions of replicated tables are the user's own, so ONLY keeps its meaning there. This file is about utility
//! statements, `entry::hooks::only` about queries.

use std::ffi::{CStr, c_char};

use cluster::sql_text::without_only;
use pg::Report;
use pg::relation::relation_of;
use pgrx::prelude::*;

use super::step::Step;
use crate::catalog::registry;
use crate::schema_change;

/// A utility statement and its query string, both without ONLY. Other nodes receive that text.
pub struct WholeTable {
    pub statement: *mut pg_sys::PlannedStmt,
    pub query: *const c_char,
}

impl WholeTable {
    /// `None` unless the statement names a sharded table with ONLY.
    ///
    /// # Safety
    /// `pstmt` is a valid utility statement of `query`, which is NUL-terminated.
    #[allow(unsafe_code)]
    pub unsafe fn of(
        pstmt: *mut pg_sys::PlannedStmt,
        query: *const c_char,
    ) -> Result<Option<Self>, Report> {
        // SAFETY: `pstmt` and `query` belong to the running statement; the copies are created in the current memory
        // context, which lasts as long as the statement runs.
        unsafe {
            let range = table_named_by((*pstmt).utilityStmt);
            if range.is_null() || (*range).inh {
                return Ok(None);
            }
            let Some(rel) = relation_of(range) else { return Ok(None) };
            // A statement that PostgreSQL has generated itself has no location.
            let Ok(name_at) = usize::try_from((*range).location) else { return Ok(None) };
            if registry()?.table_of(rel).is_none() {
                return Ok(None);
            }
            let start = usize::try_from((*pstmt).stmt_location).unwrap_or(0);
            let text = CStr::from_ptr(query).to_string_lossy();
            let Some(text) = without_only(&text, start, name_at) else { return Ok(None) };
            let statement: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
            (*table_named_by((*statement).utilityStmt)).inh = true;
            let query = pg_sys::pnstrdup(text.as_ptr().cast(), text.len());
            Ok(Some(WholeTable { statement, query }))
        }
    }

    /// Makes `step`, which was decided for this statement, run it in place of the original.
    pub fn run_in(&self, step: Step) -> Step {
        match step {
            Step::Pass => {
                schema_change::note_other_work();
                Step::Run { statement: self.statement, finish: None }
            }
            Step::Run { statement, finish } if statement.is_null() => {
                Step::Run { statement: self.statement, finish }
            }
            other => other,
        }
    }
}

/// The table of a statement that allows ONLY; null for other statements.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
unsafe fn table_named_by(statement: *mut pg_sys::Node) -> *mut pg_sys::RangeVar {
    use pg_sys::NodeTag::{T_AlterTableStmt, T_IndexStmt, T_RenameStmt};
    // SAFETY: each arm casts to the struct that the tag names.
    unsafe {
        match (*statement).type_ {
            T_AlterTableStmt => (*statement.cast::<pg_sys::AlterTableStmt>()).relation,
            T_RenameStmt => (*statement.cast::<pg_sys::RenameStmt>()).relation,
            // PostgreSQL itself refuses CREATE INDEX CONCURRENTLY ON ONLY.
            T_IndexStmt if !(*statement.cast::<pg_sys::IndexStmt>()).concurrent => {
                (*statement.cast::<pg_sys::IndexStmt>()).relation
            }
            _ => std::ptr::null_mut(),
        }
    }
}
