//! Rows of a table as bytes that mean the same on every node: the values of its
//! columns one after another, each as on the wire.
#![allow(unsafe_code)]

use pg::attributes::attributes;
use pg::memory::{ContextGuard, tuple_context};
use pg::{Error, Report};
use pgrx::{PgSqlErrorCode, pg_sys};
use sha2::{Digest, Sha256};

use crate::types::{ColumnReader, EncodingGuard, Format, ParameterWriter, TransmissionModes};

/// Rows handled before their memory is reset at once.
const ROWS_PER_RESET: u32 = 64;

/// Identifies a row of a table without a primary key. Rows with the same values have the same digest.
pub type RowDigest = [u8; 16];

/// Computes the digest of a row image.
pub fn digest(image: &[u8]) -> RowDigest {
    let mut digest = RowDigest::default();
    let length = digest.len();
    digest.copy_from_slice(&Sha256::digest(image)[..length]);
    digest
}

/// Makes images of rows. Between rows the session's own settings are in force, since a request
/// that carries the images passes them on to triggers.
pub struct ImageWriter {
    /// For each column that is not dropped, its index in the descriptor and its writer.
    columns: Vec<(usize, ParameterWriter)>,
    /// Positions in `columns`.
    key: Vec<usize>,
    has_text: bool,
    context: pg_sys::MemoryContext,
    rows: u32,
    /// What was written and not yet taken.
    pub bytes: Vec<u8>,
}

impl ImageWriter {
    /// Creates a writer for rows of `descriptor`. `key` lists the key's attribute numbers in order; if it is empty, a
    /// digest of the whole row serves as the key.
    ///
    /// # Safety
    /// The descriptor and the current memory context outlive the writer.
    pub unsafe fn new(descriptor: pg_sys::TupleDesc, key: &[i16]) -> ImageWriter {
        // SAFETY: the descriptor and the current memory context outlive the writer.
        unsafe {
            let parent = pg_sys::CurrentMemoryContext;
            let attributes = attributes(descriptor);
            let columns: Vec<_> = attributes
                .iter()
                .map(|a| (a.number as usize - 1, ParameterWriter::for_images(a.type_oid, parent)))
                .collect();
            let position = |number: &i16| attributes.iter().position(|a| a.number == *number);
            let key = key.iter().filter_map(position).collect();
            let has_text = columns.iter().any(|(_, writer)| writer.format() == Format::Text);
            let context = tuple_context(parent);
            ImageWriter { columns, key, has_text, context, rows: 0, bytes: Vec::new() }
        }
    }

    /// Appends all columns.
    ///
    /// # Safety
    /// The slot holds a row of the descriptor.
    pub unsafe fn row(&mut self, slot: *mut pg_sys::TupleTableSlot) -> Result<(), Error> {
        // SAFETY: `slot` holds a row of the writer's descriptor.
        unsafe { self.write(slot, None) }
    }

    /// Appends the key's columns, or the digest.
    ///
    /// # Safety
    /// The slot holds a row of the descriptor.
    pub unsafe fn key(&mut self, slot: *mut pg_sys::TupleTableSlot) -> Result<(), Error> {
        if self.key.is_empty() {
            let start = self.bytes.len();
            // SAFETY: `slot` holds a row of the writer's descriptor.
            unsafe { self.row(slot) }?;
            let digest = digest(&self.bytes[start..]);
            self.bytes.truncate(start);
            self.bytes.extend_from_slice(&digest);
            return Ok(());
        }
        let key = std::mem::take(&mut self.key);
        // SAFETY: `slot` holds a row of the writer's descriptor.
        let written = unsafe { self.write(slot, Some(&key)) };
        self.key = key;
        written
    }

    unsafe fn write(
        &mut self,
        slot: *mut pg_sys::TupleTableSlot,
        only: Option<&[usize]>,
    ) -> Result<(), Error> {
        // SAFETY: `slot` holds a row, and once it is deformed its arrays have an entry for each attribute.
        unsafe {
            if self.rows == ROWS_PER_RESET {
                pg_sys::MemoryContextReset(self.context);
                self.rows = 0;
            }
            self.rows += 1;
            let natts = (*(*slot).tts_tupleDescriptor).natts;
            if i32::from((*slot).tts_nvalid) < natts {
                pg_sys::slot_getsomeattrs_int(slot, natts);
            }
            let values = std::slice::from_raw_parts((*slot).tts_values, natts as usize);
            let nulls = std::slice::from_raw_parts((*slot).tts_isnull, natts as usize);
            let _context = ContextGuard::enter(self.context);
            let _encoding = EncodingGuard::enter();
            let modes = self.has_text.then(|| TransmissionModes::enter(None));
            let out = &mut self.bytes;
            let mut put = |(at, writer): &mut (usize, ParameterWriter)| {
                writer.write(values[*at], nulls[*at], out);
            };
            match only {
                None => self.columns.iter_mut().for_each(&mut put),
                Some(key) => key.iter().for_each(|position| put(&mut self.columns[*position])),
            }
            if let Some(modes) = modes {
                modes.leave();
            }
        }
        Ok(())
    }

    /// Frees the writer's memory.
    pub fn finish(self) {
        // SAFETY: the writer's own context, which nothing points into.
        unsafe { pg_sys::MemoryContextDelete(self.context) };
    }
}

/// Reads what an [`ImageWriter`] of the same table on another node wrote.
pub struct ImageReader {
    columns: Vec<(usize, ColumnReader)>,
    key: Vec<usize>,
    context: pg_sys::MemoryContext,
}

impl ImageReader {
    /// Creates a reader for the images of an [`ImageWriter`] with the same columns and key.
    ///
    /// # Safety
    /// The descriptor and the current memory context outlive the reader.
    pub unsafe fn new(descriptor: pg_sys::TupleDesc, key: &[i16]) -> ImageReader {
        // SAFETY: the descriptor and the current memory context outlive the reader.
        unsafe {
            let parent = pg_sys::CurrentMemoryContext;
            let attributes = attributes(descriptor);
            let columns: Vec<_> = attributes
                .iter()
                .map(|a| {
                    let reader = ColumnReader::for_images(a.type_oid, a.typmod, parent);
                    (a.number as usize - 1, reader)
                })
                .collect();
            let position = |number: &i16| attributes.iter().position(|a| a.number == *number);
            let key = key.iter().filter_map(position).collect();
            ImageReader { columns, key, context: tuple_context(parent) }
        }
    }

    /// Frees the values of earlier rows. To be called when no slot holds any.
    pub fn forget_rows(&mut self) {
        // SAFETY: the reader's own context; the caller says that nothing is used.
        unsafe { pg_sys::MemoryContextReset(self.context) };
    }

    /// Stores the next row of `input` in a virtual slot.
    ///
    /// # Safety
    /// The slot is virtual and has the reader's descriptor.
    pub unsafe fn row(
        &mut self,
        input: &mut &[u8],
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Result<(), Error> {
        // SAFETY: `slot` is virtual and has the reader's descriptor.
        unsafe { self.read(input, slot, None) }
    }

    /// Takes the next digest of `input`, where the table has no key.
    pub fn digest(&self, input: &mut &[u8]) -> Result<RowDigest, Error> {
        let (digest, rest) = input.split_first_chunk().ok_or_else(short)?;
        *input = rest;
        Ok(*digest)
    }

    /// Skips the next row of `input`.
    pub fn pass_over(&self, input: &mut &[u8]) -> Result<(), Error> {
        self.columns.iter().try_for_each(|_| next_field(input).map(drop))
    }

    /// Stores the next key of `input` in a virtual slot; other columns are NULL.
    ///
    /// # Safety
    /// The slot is virtual and has the reader's descriptor.
    pub unsafe fn key(
        &mut self,
        input: &mut &[u8],
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Result<(), Error> {
        let key = std::mem::take(&mut self.key);
        // SAFETY: `slot` is virtual and has the reader's descriptor.
        let read = unsafe { self.read(input, slot, Some(&key)) };
        self.key = key;
        read
    }

    unsafe fn read(
        &mut self,
        input: &mut &[u8],
        slot: *mut pg_sys::TupleTableSlot,
        only: Option<&[usize]>,
    ) -> Result<(), Error> {
        // SAFETY: `slot` is virtual, and its arrays have natts entries; values are
        // made in the reader's own context.
        unsafe {
            pg_sys::ExecClearTuple(slot);
            let natts = (*(*slot).tts_tupleDescriptor).natts as usize;
            let values = std::slice::from_raw_parts_mut((*slot).tts_values, natts);
            let nulls = std::slice::from_raw_parts_mut((*slot).tts_isnull, natts);
            nulls.fill(true);
            let _context = ContextGuard::enter(self.context);
            let _encoding = EncodingGuard::enter();
            let mut take = |(at, reader): &mut (usize, ColumnReader)| -> Result<(), Error> {
                if let Some(bytes) = next_field(input)? {
                    values[*at] = reader.read(bytes)?;
                    nulls[*at] = false;
                }
                Ok(())
            };
            match only {
                None => self.columns.iter_mut().try_for_each(&mut take)?,
                Some(key) => key.iter().try_for_each(|at| take(&mut self.columns[*at]))?,
            }
            pg_sys::ExecStoreVirtualTuple(slot);
        }
        Ok(())
    }
}

fn next_field<'a>(input: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Error> {
    let (length, rest) = input.split_first_chunk::<4>().ok_or_else(short)?;
    let length = i32::from_be_bytes(*length);
    let Ok(length) = usize::try_from(length) else {
        *input = rest;
        return Ok(None);
    };
    if rest.len() < length {
        return Err(short());
    }
    let (field, rest) = rest.split_at(length);
    *input = rest;
    Ok(Some(field))
}

fn short() -> Error {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "changes of another node end in the middle of a row",
    )
    .hint("Compare the table's columns on both nodes.")
    .into()
}
