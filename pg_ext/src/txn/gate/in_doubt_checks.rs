//! The schedule of checks for participants in doubt, in shared memory.

use std::sync::atomic::{AtomicI64, AtomicU64};

/// The times of the last and the next check for participants in doubt on this node.
#[repr(C)]
pub struct InDoubtChecks {
    /// When the next check is due, as [`pg::clock::now`] counts.
    pub next: AtomicU64,
    /// When the last check that found none ended, in microseconds since 2000.
    pub last: AtomicI64,
}

impl InDoubtChecks {
    /// A schedule by which a check is due at once.
    pub const fn new() -> InDoubtChecks {
        InDoubtChecks { next: AtomicU64::new(0), last: AtomicI64::new(0) }
    }
}
