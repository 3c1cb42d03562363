//! From the wire to Datums.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;

use cluster::environment::{ARRAY_NULLS, Setting};
use pg::{Error, Report};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Datum};

use super::contents::{Audience, has_domain, settings_to_read};
use super::format::{Format, base_type, has_inexact_binary_form, wire_format};
use super::{TransmissionModes, stored};

/// Reads the values of one column.
pub struct ColumnReader {
    how: How,
    typmod: i32,
    /// The binary reader for a type that release 0.2.0 stored in binary and that is text now.
    binary_of_old_images: Option<Box<How>>,
}

enum How {
    Bool,
    Int2,
    /// Also date, and the bits of a float4.
    Int4,
    /// Also timestamps, and the bits of a float8.
    Int8,
    /// The bytes are the payload of a varlena, as it is stored.
    Varlena,
    Uuid,
    Receive {
        function: pg_sys::FmgrInfo,
        io_parameter: pg_sys::Oid,
    },
    Input {
        function: pg_sys::FmgrInfo,
        io_parameter: pg_sys::Oid,
        settings: Vec<Setting>,
    },
    /// Text with values of domains in it, which are not checked again.
    Stored {
        base: pg_sys::Oid,
        settings: Vec<Setting>,
    },
}

impl ColumnReader {
    /// A reader for values of a type. `context` holds function lookups and outlives the reader.
    ///
    /// # Safety
    /// `context` is a live memory context.
    pub unsafe fn new(
        type_oid: pg_sys::Oid,
        typmod: i32,
        context: pg_sys::MemoryContext,
    ) -> ColumnReader {
        // SAFETY: `context` is a live memory context that outlives the reader.
        unsafe { ColumnReader::of(type_oid, typmod, context, Audience::Statement) }
    }

    /// A reader of what [`super::ParameterWriter::for_images`] has written.
    ///
    /// # Safety
    /// `context` is a live memory context that outlives the reader.
    pub unsafe fn for_images(
        type_oid: pg_sys::Oid,
        typmod: i32,
        context: pg_sys::MemoryContext,
    ) -> ColumnReader {
        // SAFETY: `context` is a live memory context that outlives the reader.
        unsafe { ColumnReader::of(type_oid, typmod, context, Audience::Anyone) }
    }

    /// A reader of values in their text form, whatever type they had where they were printed.
    ///
    /// # Safety
    /// `context` is a live memory context that outlives the reader.
    pub unsafe fn text(
        type_oid: pg_sys::Oid,
        typmod: i32,
        context: pg_sys::MemoryContext,
    ) -> ColumnReader {
        // SAFETY: `context` is a live memory context that outlives the reader.
        let how = unsafe { input(type_oid, context, Audience::Statement) };
        ColumnReader { how, typmod: base_type(type_oid, typmod).1, binary_of_old_images: None }
    }

    unsafe fn of(
        type_oid: pg_sys::Oid,
        typmod: i32,
        context: pg_sys::MemoryContext,
        audience: Audience,
    ) -> ColumnReader {
        let (base, typmod) = base_type(type_oid, typmod);
        // SAFETY: `context` is a live memory context that outlives the reader.
        unsafe {
            let how = match wire_format(base) {
                Format::Binary => fast(base).unwrap_or_else(|| receive(base, context)),
                Format::Text if has_domain(base) => {
                    How::Stored { base, settings: settings_to_read(base, audience) }
                }
                Format::Text => input(base, context, audience),
            };
            let was_binary = audience == Audience::Anyone && has_inexact_binary_form(base);
            let binary_of_old_images = was_binary.then(|| Box::new(receive(base, context)));
            ColumnReader { how, typmod, binary_of_old_images }
        }
    }

    /// The format to ask for.
    pub fn format(&self) -> Format {
        match self.how {
            How::Input { .. } | How::Stored { .. } => Format::Text,
            _ => Format::Binary,
        }
    }

    /// The Datum of a value that is not NULL, in the current memory context.
    ///
    /// # Safety
    /// The current context is the caller's for the result; an
    /// `EncodingGuard` is alive.
    #[inline]
    pub unsafe fn read(&mut self, bytes: &[u8]) -> Result<Datum, Error> {
        let how = match &mut self.binary_of_old_images {
            // A binary array begins with a zero byte, which no text contains.
            Some(binary) if bytes.first() == Some(&0) => binary.as_mut(),
            _ => &mut self.how,
        };
        Ok(match how {
            How::Int4 => Datum::from(i32::from_be_bytes(exactly(bytes)?)),
            How::Int8 => Datum::from(i64::from_be_bytes(exactly(bytes)?)),
            How::Int2 => Datum::from(i16::from_be_bytes(exactly(bytes)?)),
            How::Bool => Datum::from(exactly::<1>(bytes)? != [0]),
            // SAFETY: fresh memory of the right size is filled whole.
            How::Varlena => unsafe { varlena(bytes) },
            How::Uuid => {
                let value: [u8; 16] = exactly(bytes)?;
                // SAFETY: the allocation and `value` both have 16 bytes.
                unsafe {
                    let copy = pg_sys::palloc(16).cast::<u8>();
                    std::ptr::copy_nonoverlapping(value.as_ptr(), copy, 16);
                    Datum::from(copy)
                }
            }
            How::Receive { function, io_parameter } => {
                // SAFETY: the copy is NUL-terminated as receive functions expect
                // of a StringInfo; the guarded call may raise, nothing is borrowed.
                unsafe {
                    let copy = terminated(bytes);
                    let mut buffer = pg_sys::StringInfoData {
                        data: copy,
                        len: bytes.len() as i32,
                        maxlen: bytes.len() as i32 + 1,
                        cursor: 0,
                    };
                    let datum = pg_sys::ReceiveFunctionCall(
                        function,
                        &raw mut buffer,
                        *io_parameter,
                        self.typmod,
                    );
                    if buffer.cursor != buffer.len {
                        return Err(malformed());
                    }
                    datum
                }
            }
            // SAFETY: the copy is NUL-terminated, and `function` is the type's input function.
            How::Input { function, io_parameter, settings } => under(settings, || unsafe {
                pg_sys::InputFunctionCall(function, terminated(bytes), *io_parameter, self.typmod)
            }),
            How::Stored { base, settings } => {
                under(settings, || stored::read(*base, self.typmod, bytes))?
            }
        })
    }
}

/// Reads text under these settings, and with NULL as a null element of arrays.
fn under<R>(settings: &[Setting], read: impl FnOnce() -> R) -> R {
    // SAFETY: only this process's main thread writes the settings.
    match unsafe { pg_sys::Array_nulls } {
        true => TransmissionModes::within(settings, read),
        false => TransmissionModes::within(&[settings, &[ARRAY_NULLS]].concat(), read),
    }
}

fn fast(base: pg_sys::Oid) -> Option<How> {
    Some(match base {
        pg_sys::BOOLOID => How::Bool,
        pg_sys::INT2OID => How::Int2,
        pg_sys::INT4OID | pg_sys::DATEOID | pg_sys::FLOAT4OID => How::Int4,
        pg_sys::INT8OID | pg_sys::FLOAT8OID | pg_sys::TIMESTAMPOID | pg_sys::TIMESTAMPTZOID => {
            How::Int8
        }
        pg_sys::TEXTOID | pg_sys::VARCHAROID | pg_sys::BPCHAROID | pg_sys::BYTEAOID => How::Varlena,
        // XML is taken as it is stored; its receive function would check it against this session's `xmloption`.
        pg_sys::XMLOID => How::Varlena,
        pg_sys::UUIDOID => How::Uuid,
        _ => return None,
    })
}

unsafe fn receive(base: pg_sys::Oid, context: pg_sys::MemoryContext) -> How {
    let (mut receive, mut io_parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: the out parameters are writable, and `context` is a live memory context.
    unsafe {
        pg_sys::getTypeBinaryInputInfo(base, &raw mut receive, &raw mut io_parameter);
        How::Receive { function: function_info(receive, context), io_parameter }
    }
}

unsafe fn input(type_oid: pg_sys::Oid, context: pg_sys::MemoryContext, audience: Audience) -> How {
    let (mut input, mut io_parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    let settings = settings_to_read(type_oid, audience);
    // SAFETY: the out parameters are writable, and `context` is a live memory context.
    unsafe {
        pg_sys::getTypeInputInfo(type_oid, &raw mut input, &raw mut io_parameter);
        How::Input { function: function_info(input, context), io_parameter, settings }
    }
}

/// Looks up a function for repeated calls. SAFETY: `context` outlives the result.
pub(super) unsafe fn function_info(
    oid: pg_sys::Oid,
    context: pg_sys::MemoryContext,
) -> pg_sys::FmgrInfo {
    let mut info = MaybeUninit::<pg_sys::FmgrInfo>::zeroed();
    // SAFETY: `fmgr_info_cxt` initializes the whole struct.
    unsafe {
        pg_sys::fmgr_info_cxt(oid, info.as_mut_ptr(), context);
        info.assume_init()
    }
}

/// Flat varlena with a four-byte header.
#[inline]
unsafe fn varlena(bytes: &[u8]) -> Datum {
    // SAFETY: header and payload are written into fresh memory.
    unsafe {
        let size = bytes.len() + pg_sys::VARHDRSZ as usize;
        let value = pg_sys::palloc(size).cast::<u8>();
        pg_sys::SET_VARSIZE!(value, size);
        std::ptr::copy_nonoverlapping(
            bytes.as_ptr(),
            value.add(pg_sys::VARHDRSZ as usize),
            bytes.len(),
        );
        Datum::from(value)
    }
}

unsafe fn terminated(bytes: &[u8]) -> *mut std::ffi::c_char {
    // SAFETY: len + 1 fresh bytes, all written.
    unsafe {
        let copy = pg_sys::palloc(bytes.len() + 1).cast::<u8>();
        std::ptr::copy_nonoverlapping(bytes.as_ptr(), copy, bytes.len());
        *copy.add(bytes.len()) = 0;
        copy.cast()
    }
}

#[inline]
fn exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N], Error> {
    bytes.try_into().map_err(|_| malformed())
}

fn malformed() -> Error {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "a value from another node has an unexpected length",
    )
    .hint("Compare the column's type on both nodes.")
    .into()
}
