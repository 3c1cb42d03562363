//! The output plugin of the slots for replicas: PostgreSQL's `pgoutput`, with many messages in one.
//!
//! A walsender sends each message by itself, which costs more than to decode a row, here and over
//! there. So messages are kept until there are many, or the last one of their transaction. No longer: the
//! position that a walsender tells between transactions means that all before it is sent.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::ptr::null_mut;

use cluster::rebalance::ends_unit;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{
    LogicalDecodeStartupCB, LogicalDecodingContext, LogicalOutputPluginWriterWrite,
    OutputPluginCallbacks, TransactionId, XLogRecPtr,
};
use pgrx::prelude::*;

/// As slots name it: the extension's library.
pub const PLUGIN: &str = "shardman";
/// Messages are sent when there are so many bytes.
const TOGETHER: usize = 64 * 1024;

/// The plugin for a new slot: this one, if the server allows it.
pub fn plugin() -> &'static str {
    // SAFETY: guarded; a copy of the value, or null where there is no such setting.
    let allowed = unsafe {
        let setting = c"output_plugin_libraries".as_ptr();
        let allowed = pg_sys::GetConfigOption(setting, true, false);
        (!allowed.is_null()).then(|| CStr::from_ptr(allowed).to_string_lossy())
    };
    let is_own = |name: &str| name.trim().trim_matches('"') == PLUGIN;
    match allowed.is_none_or(|allowed| allowed.split(',').any(is_own)) {
        true => PLUGIN,
        false => "pgoutput",
    }
}

/// What `pgoutput` and the walsender do, for the one slot that a process reads.
struct Plain {
    start_up: LogicalDecodeStartupCB,
    prepare: LogicalOutputPluginWriterWrite,
    write: LogicalOutputPluginWriterWrite,
}

static mut PLAIN: Plain = Plain { start_up: None, prepare: None, write: None };
/// Whether messages are kept.
static mut ARE_KEPT: bool = false;
/// Where the present message begins, with its length.
static mut BEGINS_AT: usize = 0;

/// PostgreSQL looks for this name in the library of an output plugin.
#[allow(missing_docs)]
#[pg_guard]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn _PG_output_plugin_init(callbacks: *mut OutputPluginCallbacks) {
    // SAFETY: guarded; the module comes with every server, and its function has this type. The
    // process has one thread.
    unsafe {
        let function = pg_sys::load_external_function(
            c"pgoutput".as_ptr(),
            c"_PG_output_plugin_init".as_ptr(),
            true,
            null_mut(),
        );
        let function: pg_sys::LogicalOutputPluginInit = std::mem::transmute(function);
        pg_guard_ffi_boundary(|| function.unwrap_unchecked()(callbacks));
        // Functions of SQL get what PostgreSQL's plugin says.
        if pg_sys::am_walsender {
            PLAIN.start_up = (*callbacks).startup_cb;
            (*callbacks).startup_cb = Some(start_up);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn start_up(
    context: *mut LogicalDecodingContext,
    options: *mut pg_sys::OutputPluginOptions,
    is_new: bool,
) {
    // SAFETY: `pgoutput` has one; the context is being made. The process has one thread.
    unsafe {
        pg_guard_ffi_boundary(|| PLAIN.start_up.unwrap_unchecked()(context, options, is_new));
        (PLAIN.prepare, PLAIN.write) = ((*context).prepare_write, (*context).write);
        (*context).prepare_write = Some(prepare);
        (*context).write = Some(write);
        ARE_KEPT = false;
    }
}

/// Begins a message behind those that are kept.
#[pg_guard]
unsafe extern "C-unwind" fn prepare(
    context: *mut LogicalDecodingContext,
    at: XLogRecPtr,
    xid: TransactionId,
    is_last: bool,
) {
    // SAFETY: a walsender has such a function. The process has one thread.
    unsafe {
        if !ARE_KEPT {
            pg_guard_ffi_boundary(|| PLAIN.prepare.unwrap_unchecked()(context, at, xid, is_last));
        }
        ARE_KEPT = true;
        BEGINS_AT = (*(*context).out).len as usize;
        pg_sys::appendBinaryStringInfo((*context).out, [0u8; 4].as_ptr().cast(), 4);
    }
}

/// Ends a message, and sends all that are kept if it is time.
#[pg_guard]
unsafe extern "C-unwind" fn write(
    context: *mut LogicalDecodingContext,
    at: XLogRecPtr,
    xid: TransactionId,
    is_last: bool,
) {
    // SAFETY: `prepare` has made room for the length. The process has one thread.
    unsafe {
        let out = (*context).out;
        let all = std::slice::from_raw_parts_mut((*out).data.cast::<u8>(), (*out).len as usize);
        let (length, message) = all[BEGINS_AT..].split_at_mut(4);
        length.copy_from_slice(&(message.len() as u32).to_be_bytes());
        if ends_unit(message) || all.len() >= TOGETHER {
            ARE_KEPT = false;
            pg_guard_ffi_boundary(|| PLAIN.write.unwrap_unchecked()(context, at, xid, is_last));
        }
    }
}
