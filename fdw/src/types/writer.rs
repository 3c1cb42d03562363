//! From Datums to parameters on the wire.
#![allow(unsafe_code)]

use std::ffi::CStr;

use cluster::environment::Setting;
use pgrx::pg_sys;
use pgrx::pg_sys::Datum;

use super::TransmissionModes;
use super::contents::{Audience, settings_to_print};
use super::format::{Format, base_type, is_builtin, wire_format};
use super::reader::function_info;

/// Writes the values of one parameter or column.
pub struct ParameterWriter {
    how: How,
    type_oid: u32,
}

enum How {
    Bool,
    Int2,
    Int4,
    Int8,
    Send(pg_sys::FmgrInfo),
    /// The output function, with the settings that the type's text depends on.
    Output(pg_sys::FmgrInfo, Vec<Setting>),
    /// The stored text: the type's own functions rewrite the declaration.
    Xml,
    /// The stored text of each XML element, printed by the output function of arrays.
    XmlArray(pg_sys::FmgrInfo),
}

impl ParameterWriter {
    /// A writer for values of a type.
    ///
    /// # Safety
    /// `context` is a live memory context that outlives the writer.
    pub unsafe fn new(type_oid: pg_sys::Oid, context: pg_sys::MemoryContext) -> ParameterWriter {
        // SAFETY: `context` is a live memory context that outlives the writer.
        unsafe { ParameterWriter::of(type_oid, context, Audience::Statement) }
    }

    /// A writer of bytes that do not depend on this session's settings.
    ///
    /// # Safety
    /// `context` is a live memory context that outlives the writer.
    pub unsafe fn for_images(
        type_oid: pg_sys::Oid,
        context: pg_sys::MemoryContext,
    ) -> ParameterWriter {
        // SAFETY: `context` is a live memory context that outlives the writer.
        unsafe { ParameterWriter::of(type_oid, context, Audience::Anyone) }
    }

    unsafe fn of(
        type_oid: pg_sys::Oid,
        context: pg_sys::MemoryContext,
        audience: Audience,
    ) -> ParameterWriter {
        let (base, _) = base_type(type_oid, -1);
        let mut is_varlena = false;
        // SAFETY: out parameters are valid for the calls.
        let how = unsafe {
            match wire_format(base) {
                Format::Binary => match base {
                    pg_sys::XMLOID => How::Xml,
                    pg_sys::BOOLOID => How::Bool,
                    pg_sys::INT2OID => How::Int2,
                    pg_sys::INT4OID | pg_sys::DATEOID | pg_sys::FLOAT4OID => How::Int4,
                    pg_sys::INT8OID
                    | pg_sys::FLOAT8OID
                    | pg_sys::TIMESTAMPOID
                    | pg_sys::TIMESTAMPTZOID => How::Int8,
                    _ => {
                        let mut send = pg_sys::InvalidOid;
                        pg_sys::getTypeBinaryOutputInfo(base, &raw mut send, &raw mut is_varlena);
                        How::Send(function_info(send, context))
                    }
                },
                Format::Text => output(type_oid, context, audience),
            }
        };
        let type_oid = if is_builtin(base) { base.to_u32() } else { 0 };
        ParameterWriter { how, type_oid }
    }

    /// A writer of values of a type in their text form, whatever the type.
    ///
    /// # Safety
    /// `context` is a live memory context that outlives the writer.
    pub unsafe fn text(type_oid: pg_sys::Oid, context: pg_sys::MemoryContext) -> ParameterWriter {
        // SAFETY: `context` is a live memory context that outlives the writer.
        let how = unsafe { output(type_oid, context, Audience::Statement) };
        ParameterWriter { how, type_oid: 0 }
    }

    /// The format in which values are written.
    pub fn format(&self) -> Format {
        match self.how {
            How::Output(..) | How::Xml | How::XmlArray(_) => Format::Text,
            _ => Format::Binary,
        }
    }

    /// For Parse: the type if it is built in, 0 (to be inferred) otherwise.
    pub fn type_oid(&self) -> u32 {
        self.type_oid
    }

    /// Appends a value: its length and bytes, or -1 for NULL.
    ///
    /// # Safety
    /// `value` is a valid Datum of the type; an `EncodingGuard` is alive, and
    /// for text formats transmission modes are in force.
    #[inline]
    pub unsafe fn write(&mut self, value: Datum, is_null: bool, out: &mut Vec<u8>) {
        if is_null {
            out.extend_from_slice(&(-1i32).to_be_bytes());
            return;
        }
        match &mut self.how {
            How::Int4 => put(out, &(value.value() as u32).to_be_bytes()),
            How::Int8 => put(out, &(value.value() as u64).to_be_bytes()),
            How::Int2 => put(out, &(value.value() as u16).to_be_bytes()),
            How::Bool => put(out, &[u8::from(value.value() as u8 != 0)]),
            // SAFETY: results are read before anything else allocates.
            How::Send(function) => unsafe {
                let bytes = pg_sys::SendFunctionCall(function, value);
                let data = pg_sys::VARDATA_ANY!(bytes).get();
                let len = pg_sys::VARSIZE_ANY_EXHDR!(bytes).get() as usize;
                put(out, std::slice::from_raw_parts(data.cast(), len));
                pg_sys::pfree(bytes.cast());
            },
            // SAFETY: `value` has the function's type, and an output function returns a palloc'd C string.
            How::Output(function, settings) => unsafe {
                let print = || pg_sys::OutputFunctionCall(function, value);
                put_string(out, TransmissionModes::within(settings, print));
            },
            // SAFETY: `xml` is stored as `text` is; the guarded call returns a copy.
            How::Xml => unsafe { put_string(out, pg_sys::text_to_cstring(value.cast_mut_ptr())) },
            // SAFETY: a flat copy of the array, whose elements are valid values of `text`, too.
            How::XmlArray(function) => unsafe {
                let array = pg_sys::pg_detoast_datum_copy(value.cast_mut_ptr());
                (*array.cast::<pg_sys::ArrayType>()).elemtype = pg_sys::TEXTOID;
                put_string(out, pg_sys::OutputFunctionCall(function, Datum::from(array)));
                pg_sys::pfree(array.cast());
            },
        }
    }
}

unsafe fn output(type_oid: pg_sys::Oid, context: pg_sys::MemoryContext, audience: Audience) -> How {
    let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
    // SAFETY: the out parameters are writable, and `context` is a live memory context.
    unsafe {
        pg_sys::getTypeOutputInfo(type_oid, &raw mut output, &raw mut is_varlena);
        match base_type(type_oid, -1).0 {
            pg_sys::XMLOID => How::Xml,
            pg_sys::XMLARRAYOID => How::XmlArray(function_info(output, context)),
            _ => How::Output(function_info(output, context), settings_to_print(type_oid, audience)),
        }
    }
}

/// Appends a palloc'd C string, and frees it.
unsafe fn put_string(out: &mut Vec<u8>, text: *mut std::ffi::c_char) {
    // SAFETY: `text` is a palloc'd C string that is not used afterwards.
    unsafe {
        put(out, CStr::from_ptr(text).to_bytes());
        pg_sys::pfree(text.cast());
    }
}

#[inline]
fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as i32).to_be_bytes());
    out.extend_from_slice(bytes);
}
