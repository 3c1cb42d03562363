//! Positions in the write-ahead log of a server that is not in recovery.

use pgrx::pg_sys::{self, XLogRecPtr};

/// The position up to which the WAL is on disk.
#[allow(unsafe_code)]
pub fn flush_position() -> XLogRecPtr {
    // SAFETY: the pointer for the timeline may be null.
    unsafe { pg_sys::GetFlushRecPtr(std::ptr::null_mut()) }
}

/// Flushes the WAL up to `end`, the end of a record.
#[allow(unsafe_code)]
pub fn flush(end: XLogRecPtr) {
    // SAFETY: the function takes no pointer, and raises an error for a position that was not reached.
    unsafe { pg_sys::XLogFlush(end) }
}
