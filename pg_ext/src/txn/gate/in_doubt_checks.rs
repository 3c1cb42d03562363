//! The schedule of checks for participants in doubt, in shared memory.

use std::sync::atomic::{AtomicI64, AtomicU64};

/// The times of the last and the next check for participants in doubt on this node. By default a check is due.
#[derive(Default)]
#[repr(C)]
pub struct InDoubtChecks {
    /// When the next check is due, as [`pg::clock::now`] counts.
    pub next: AtomicU64,
    /// When the last check that found none ended, in microseconds since 2000.
    pub last: AtomicI64,
    /// The next transaction id at the first check since the server's start or promotion; 0 before that check.
    pub first_xid: AtomicU64,
}
