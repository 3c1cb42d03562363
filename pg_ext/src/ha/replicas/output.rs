//! The output plugin of the slots for replicas: PostgreSQL's `pgoutput`, with many messages in one.
//!
//! A walsender sends each message separately, which costs both ends more than decoding a row. So messages are buffered
//! until there are many or their transaction ends. They cannot be kept longer: the position that a walsender reports
//! between transactions means that everything before it has been sent.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::rebalance::ends_unit;
use pg::guc::read_setting;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{
    LogicalDecodeStartupCB, LogicalDecodingContext, LogicalOutputPluginWriterWrite,
    OutputPluginCallbacks, TransactionId, XLogRecPtr,
};
use pgrx::prelude::*;

/// The plugin's name, which is that of the extension's library.
pub const PLUGIN: &str = "shardman";
/// Buffered messages are sent when they reach this size.
const BATCH_BYTES: usize = 64 * 1024;

/// The plugin for a new slot: this one, if the server allows it.
pub fn plugin() -> &'static str {
    let allowed = read_setting(c"output_plugin_libraries");
    let is_own = |name: &str| name.trim().trim_matches('"') == PLUGIN;
    match allowed.is_none_or(|(_, allowed)| allowed.split(',').any(is_own)) {
        true => PLUGIN,
        false => "pgoutput",
    }
}

/// The original callbacks of `pgoutput` and the walsender, for the one slot that a process reads.
struct Plain {
    start_up: LogicalDecodeStartupCB,
    prepare: LogicalOutputPluginWriterWrite,
    write: LogicalOutputPluginWriterWrite,
}

static mut PLAIN: Plain = Plain { start_up: None, prepare: None, write: None };
/// Whether the output buffer holds unsent messages.
static mut ARE_KEPT: bool = false;
/// The offset of the current message's length in the output buffer.
static mut BEGINS_AT: usize = 0;

/// PostgreSQL looks for this name in the library of an output plugin.
#[allow(missing_docs)]
#[pg_guard]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn _PG_output_plugin_init(callbacks: *mut OutputPluginCallbacks) {
    // SAFETY: `pgoutput` comes with every server, and its function has this type. The process has one thread.
    unsafe {
        let function = pg_sys::load_external_function(
            c"pgoutput".as_ptr(),
            c"_PG_output_plugin_init".as_ptr(),
            true,
            null_mut(),
        );
        let function: pg_sys::LogicalOutputPluginInit = std::mem::transmute(function);
        pg_guard_ffi_boundary(|| function.unwrap_unchecked()(callbacks));
        // The SQL functions for decoding get the unchanged output of `pgoutput`.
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
    // SAFETY: `pgoutput` has a startup callback, and PostgreSQL passes a valid context. The process has one thread.
    unsafe {
        pg_guard_ffi_boundary(|| PLAIN.start_up.unwrap_unchecked()(context, options, is_new));
        (PLAIN.prepare, PLAIN.write) = ((*context).prepare_write, (*context).write);
        (*context).prepare_write = Some(prepare);
        (*context).write = Some(write);
        ARE_KEPT = false;
    }
}

/// Begins a message after the buffered ones.
#[pg_guard]
unsafe extern "C-unwind" fn prepare(
    context: *mut LogicalDecodingContext,
    at: XLogRecPtr,
    xid: TransactionId,
    is_last: bool,
) {
    // SAFETY: a walsender always sets `prepare_write`, which `start_up` has saved. The process has one thread.
    unsafe {
        if !ARE_KEPT {
            pg_guard_ffi_boundary(|| PLAIN.prepare.unwrap_unchecked()(context, at, xid, is_last));
        }
        ARE_KEPT = true;
        BEGINS_AT = (*(*context).out).len as usize;
        pg_sys::appendBinaryStringInfo((*context).out, [0u8; 4].as_ptr().cast(), 4);
    }
}

/// Ends a message, and sends the buffer if it is full or the transaction ends.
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
        if ends_unit(message) || all.len() >= BATCH_BYTES {
            ARE_KEPT = false;
            pg_guard_ffi_boundary(|| PLAIN.write.unwrap_unchecked()(context, at, xid, is_last));
        }
    }
}
