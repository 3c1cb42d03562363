//! The key word ONLY before the name of a sharded table has no effect.
//!
//! To its users a sharded table is one table, and pg_dump writes ONLY in every statement about a
//! plain table. PostgreSQL would apply such a statement to the parent without its partitions: a
//! primary key would not be enforced, and a query would find no rows. Partitions of replicated
//! tables are the user's own, so ONLY keeps its meaning there.

use std::ffi::{CStr, c_char, c_void};

use cluster::sql_text::without_only;
use pgrx::prelude::*;

use super::fences::relation_of;
use super::step::Step;
use crate::catalog::registry;
use crate::lists::elements;
use crate::report::Report;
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
        // SAFETY: `pstmt` and `query` are valid by the contract; the copies are made in the current
        // memory context, which lasts as long as the statement runs.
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

/// Whether the text of a query has the letters of ONLY. Most have not, and need no further look.
/// Raises nothing.
///
/// # Safety
/// `query` is valid, and `source` is null or the NUL-terminated string that it was parsed from.
#[allow(unsafe_code)]
pub unsafe fn may_say_only(query: *mut pg_sys::Query, source: *const c_char) -> bool {
    if source.is_null() {
        return false;
    }
    // SAFETY: the parser sets location and length in bytes of `source`; a length of 0 means the rest.
    let text = unsafe {
        match (usize::try_from((*query).stmt_location), usize::try_from((*query).stmt_len)) {
            (Ok(start), Ok(length @ 1..)) => {
                let whole = libc::strnlen(source, start + length);
                &std::slice::from_raw_parts(source.cast::<u8>(), whole)[start.min(whole)..]
            }
            _ => CStr::from_ptr(source).to_bytes(),
        }
    };
    text.windows(4).any(|word| word.eq_ignore_ascii_case(b"only"))
}

/// Has a query read and change the rows of the sharded tables that it names with ONLY.
///
/// # Safety
/// `query` is a valid query that has just been analysed.
#[allow(unsafe_code)]
pub unsafe fn include_partitions(query: *mut pg_sys::Query) -> Result<(), Report> {
    let mut parents: Vec<*mut pg_sys::RangeTblEntry> = Vec::new();
    // SAFETY: the walker gets the vector as its context, and collects entries of `query`.
    unsafe {
        find_parents(query.cast(), (&raw mut parents).cast());
        for entry in parents {
            (*entry).inh = registry()?.table_of((*entry).relid).is_some();
        }
    }
    Ok(())
}

/// Collects the partitioned tables that are named with ONLY, at all levels of a query.
#[allow(unsafe_code)]
#[pg_guard]
unsafe extern "C-unwind" fn find_parents(node: *mut pg_sys::Node, parents: *mut c_void) -> bool {
    // SAFETY: PostgreSQL's walkers pass null or valid nodes, and the context of `include_partitions`.
    unsafe {
        if node.is_null() {
            return false;
        }
        if (*node).type_ != pg_sys::NodeTag::T_Query {
            return pg_sys::expression_tree_walker(node, Some(find_parents), parents);
        }
        let query: *mut pg_sys::Query = node.cast();
        if (*query).commandType == pg_sys::CmdType::CMD_UTILITY {
            return find_parents(
                pg_sys::UtilityContainsQuery((*query).utilityStmt).cast(),
                parents,
            );
        }
        for (index, entry) in (1..).zip(elements::<pg_sys::RangeTblEntry>((*query).rtable)) {
            // The target of an INSERT never has `inh`: its rows are routed to the partitions.
            let is_inserted_into = (*query).commandType == pg_sys::CmdType::CMD_INSERT
                && (*query).resultRelation == index;
            if (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                && (*entry).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
                && !(*entry).inh
                && !is_inserted_into
            {
                (*parents.cast::<Vec<*mut pg_sys::RangeTblEntry>>()).push(entry);
            }
        }
        pg_sys::query_tree_walker(query, Some(find_parents), parents, 0)
    }
}
