//! What every managed table must be, whatever its kind.

use pg::Report;
use pgrx::prelude::*;

/// A kind of managed table, as errors call it.
#[derive(Clone, Copy)]
pub struct TableKind {
    /// The adjective for messages, as in "a sharded table".
    pub word: &'static str,
}

/// A table with partitions on several nodes.
pub const SHARDED: TableKind = TableKind { word: "sharded" };
/// A table with the same rows on every node.
pub const REPLICATED: TableKind = TableKind { word: "replicated" };

impl TableKind {
    /// Refuses a table that is not permanent, is part of an extension, or has
    /// other parents than one of its kind that it `is_partition` of.
    ///
    /// # Safety
    /// `statement` is a valid CreateStmt.
    #[allow(unsafe_code)]
    pub unsafe fn check(
        self,
        statement: *mut pg_sys::CreateStmt,
        is_partition: bool,
    ) -> Result<(), Report> {
        // SAFETY: `statement` is a valid CreateStmt.
        unsafe {
            match (*(*statement).relation).relpersistence as u8 {
                pg_sys::RELPERSISTENCE_TEMP => return Err(self.not_permanent("a temporary")),
                pg_sys::RELPERSISTENCE_UNLOGGED => return Err(self.not_permanent("an unlogged")),
                _ => {}
            }
            if pg_sys::creating_extension {
                return Err(Report::not_supported(format!(
                    "an extension script cannot create a {} table",
                    self.word
                ))
                .hint("Create the table with a separate statement, outside of the script."));
            }
            if !is_partition && !(*statement).inhRelations.is_null() {
                return Err(Report::not_supported(format!(
                    "a {} table cannot inherit from another table",
                    self.word
                ))
                .hint("Use LIKE to take over columns."));
            }
        }
        Ok(())
    }

    /// The error for a table that is not permanent.
    pub fn not_permanent(self, what: &str) -> Report {
        Report::not_supported(format!("{what} table cannot be {}", self.word)).hint(format!(
            "Create a permanent table, or leave out the options that make it {}.",
            self.word
        ))
    }
}
