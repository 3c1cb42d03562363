//! What one transaction did to the tables of row logs.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Bytes, Footprint, RowLogId};
use crate::log_limits::LogLimits;
use crate::txn::TransactionName;

/// [`LogLimits::entry_bytes`], for a session that collects row images.
pub const MAX_ENTRY_BYTES: usize = LogLimits::UNSPECIFIED.entry_bytes;

/// The limit on the row images of one proposal, which the Raft thread handles whole while heartbeats wait. The excess
/// is sent ahead in pieces.
pub const PIECE_BYTES: usize = 256 * 1024;

/// Whether acceptance by the log is enough to commit an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowEntryKind {
    /// The transaction did nothing else: accepted means committed.
    Complete,
    /// The transaction did more: its own commit decides.
    Intent,
}

/// The outcome of an accepted entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Settled {
    /// An intent whose transaction has not ended.
    Pending,
    /// The entry is to be applied on every node.
    Committed,
    /// An intent whose transaction was rolled back.
    Aborted,
}

/// What a transaction did, by log: all of it is accepted or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowEntry {
    /// The transaction.
    pub transaction: TransactionName,
    /// What accepting it means.
    pub kind: RowEntryKind,
    /// One for each log. Shared: entries are handed around while they are new.
    pub parts: Vec<Arc<RowPart>>,
}

/// What a transaction did in one log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowPart {
    /// The row log.
    pub log: RowLogId,
    /// What the transaction depends on.
    pub footprint: Footprint,
    /// Changes of rows in the order in which they were made: opaque here.
    pub changes: Bytes,
    /// The number of pieces of the changes that were sent ahead.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub pieces: u32,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl RowEntry {
    /// The size of its row images.
    pub fn size(&self) -> usize {
        self.parts.iter().map(|part| part.changes.0.len()).sum()
    }
}
