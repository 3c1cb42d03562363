//! From one row on the wire to the arrays of a slot or tuple.
#![allow(unsafe_code)]

use pg::attributes::{Attribute, column_type};
use pg::memory::{ContextGuard, tuple_context};
use pg::tuples::SystemColumns;
use pg::{Error, Report};
use pgrx::{PgSqlErrorCode, pg_sys};

use super::{ColumnReader, EncodingGuard};
use crate::placement::Placement;
use crate::transport::fields;

/// Rows decoded before their memory is reset at once.
const ROWS_PER_RESET: u32 = 64;

/// Readers of columns, by attribute number.
pub type ColumnReaders = Vec<(i32, ColumnReader)>;

/// Reads rows whose columns are known by attribute number.
pub struct RowReader {
    columns: ColumnReaders,
    natts: usize,
    context: pg_sys::MemoryContext,
    rows: u32,
}

impl RowReader {
    /// Creates a reader for rows that carry `columns` (attribute numbers, negative for system columns) in order. A
    /// foreign server's columns may have other types than those declared here, so its values come as text.
    ///
    /// # Safety
    /// `parent` outlives the reader; `natts` is the descriptor's.
    pub unsafe fn new(
        from: Placement,
        attributes: &[Attribute],
        columns: &[i32],
        natts: usize,
        parent: pg_sys::MemoryContext,
    ) -> RowReader {
        // SAFETY: `parent` is a memory context that outlives the reader.
        let reader = |number: i32| unsafe {
            let (type_oid, typmod) = column_type(attributes, number);
            match from {
                Placement::Node(_) => ColumnReader::new(type_oid, typmod, parent),
                Placement::Server(_) => ColumnReader::text(type_oid, typmod, parent),
            }
        };
        let columns = columns.iter().map(|c| (*c, reader(*c))).collect();
        // SAFETY: `parent` is a memory context that outlives the reader.
        unsafe { RowReader::of(columns, natts, parent) }
    }

    /// Creates a row reader from existing column readers.
    ///
    /// # Safety
    /// `parent` and what the readers were made in outlive the reader; `natts` is the
    /// descriptor's.
    pub unsafe fn of(
        columns: ColumnReaders,
        natts: usize,
        parent: pg_sys::MemoryContext,
    ) -> RowReader {
        // SAFETY: `parent` is a memory context that outlives the reader.
        RowReader { columns, natts, context: unsafe { tuple_context(parent) }, rows: 0 }
    }

    /// Takes the column readers for reuse.
    pub fn take_columns(&mut self) -> ColumnReaders {
        std::mem::take(&mut self.columns)
    }

    /// The protocol's result format codes.
    pub fn formats(&self) -> Vec<i16> {
        self.columns.iter().map(|(_, reader)| reader.format().code()).collect()
    }

    /// Fills `values` and `nulls` (of natts entries; columns that the row does
    /// not carry become NULL) and returns the system columns that it carries.
    /// Values live until the next call.
    ///
    /// # Safety
    /// Both pointers have room for natts entries, and nothing of an earlier row
    /// is used any more.
    pub unsafe fn read(
        &mut self,
        body: &[u8],
        values: *mut pg_sys::Datum,
        nulls: *mut bool,
    ) -> Result<SystemColumns, Error> {
        if self.rows == ROWS_PER_RESET {
            // SAFETY: the values of earlier rows are no longer in use.
            unsafe { pg_sys::MemoryContextReset(self.context) };
            self.rows = 0;
        }
        self.rows += 1;
        // SAFETY: the context is this reader's own.
        let _context = unsafe { ContextGuard::enter(self.context) };
        let _encoding = EncodingGuard::enter();
        // SAFETY: both arrays have `natts` entries.
        let (values, nulls) = unsafe {
            (
                std::slice::from_raw_parts_mut(values, self.natts),
                std::slice::from_raw_parts_mut(nulls, self.natts),
            )
        };
        nulls.fill(true);
        let mut system = SystemColumns::default();
        let mut wire = fields(body);
        for (number, reader) in &mut self.columns {
            let field = wire.next().ok_or_else(short)?;
            let Some(bytes) = field else { continue };
            // SAFETY: the rows' memory context is current, and an `EncodingGuard` is alive.
            let datum = unsafe { reader.read(bytes)? };
            if *number < 0 {
                // SAFETY: the reader was made for the type of this column.
                unsafe { system.set(*number, datum) };
            } else if let Some(at) = usize::try_from(*number - 1).ok().filter(|i| *i < self.natts) {
                values[at] = datum;
                nulls[at] = false;
            }
        }
        Ok(system)
    }

    /// The context of the rows' values.
    pub fn context(&self) -> pg_sys::MemoryContext {
        self.context
    }
}

fn short() -> Error {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "a row from another node has too few columns",
    )
    .into()
}
