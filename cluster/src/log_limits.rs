//! Limits that decide what the log accepts.

use serde::{Deserialize, Serialize};

/// How much the log accepts, and how long it remembers what decides about later entries. They are part of
/// what the log says, and not of the program that reads it: nodes of two versions decide alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogLimits {
    /// Jobs that are over and still known: the metadata travels whole.
    pub ended_jobs: usize,
    /// The maximum number of row logs.
    pub row_logs: usize,
    /// Row images of one transaction, in bytes, all logs together.
    pub entry_bytes: usize,
    /// Entries of one row log that are kept for members that have not applied them. Beyond it the oldest
    /// go, and a node that needs them gets a copy of the tables.
    pub kept_entries: usize,
    /// The row images of kept entries, in bytes, all logs together: they travel in snapshots.
    pub kept_bytes: usize,
    /// Entries of one row log that are kept though all members have applied them: for programs that read the
    /// log, and for a node that comes back from an old state.
    pub spare_entries: usize,
    /// The row images of spare entries, in bytes.
    pub spare_bytes: usize,
    /// Changes of keys that a row log remembers for certification. A transaction that looked before the
    /// oldest of them is refused.
    pub remembered_keys: usize,
}

impl LogLimits {
    /// The limits of a log that specifies none: these were constants of earlier versions, and never change. A version
    /// that wants others gives them to the clusters that it creates.
    pub const UNSPECIFIED: LogLimits = LogLimits {
        ended_jobs: 200,
        row_logs: 64,
        entry_bytes: 16 * 1024 * 1024,
        kept_entries: 20_000,
        kept_bytes: 20 * 1024 * 1024,
        spare_entries: 100,
        spare_bytes: 1024 * 1024,
        remembered_keys: 50_000,
    };
}

impl Default for LogLimits {
    fn default() -> Self {
        LogLimits::UNSPECIFIED
    }
}
