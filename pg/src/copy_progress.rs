//! Reports the progress of copying a table's rows in `pg_stat_progress_copy`.
//!
//! The copy is shown under the table that it reads, without a command. As for PostgreSQL's own commands, an error ends
//! the report.
#![allow(unsafe_code)]

use pgrx::prelude::*;

/// A copy that goes on in this backend.
pub struct CopyProgress {
    rows: i64,
}

impl CopyProgress {
    /// Starts reporting the copy of a table of `blocks` blocks.
    pub fn begin(rel: pg_sys::Oid, blocks: i64) -> CopyProgress {
        // SAFETY: writes to this backend's own entry.
        unsafe {
            pg_sys::pgstat_progress_start_command(
                pg_sys::ProgressCommandType::PROGRESS_COMMAND_COPY,
                rel,
            );
        }
        set(pg_sys::PROGRESS_COPY_BYTES_TOTAL, bytes(blocks));
        CopyProgress { rows: 0 }
    }

    /// Reports `rows` more rows, and that `blocks` blocks are done in total.
    pub fn advance(&mut self, rows: i64, blocks: i64) {
        self.rows += rows;
        set(pg_sys::PROGRESS_COPY_TUPLES_PROCESSED, self.rows);
        set(pg_sys::PROGRESS_COPY_BYTES_PROCESSED, bytes(blocks));
    }

    /// Ends the report.
    pub fn end(self) {
        // SAFETY: the call writes only this backend's own entry.
        unsafe { pg_sys::pgstat_progress_end_command() }
    }
}

fn bytes(blocks: i64) -> i64 {
    blocks * i64::from(pg_sys::BLCKSZ)
}

fn set(parameter: u32, value: i64) {
    // SAFETY: one of the view's parameters, in this backend's own entry.
    unsafe { pg_sys::pgstat_progress_update_param(parameter as i32, value) }
}
