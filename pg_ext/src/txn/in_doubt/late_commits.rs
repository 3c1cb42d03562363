//! Participants that were in doubt when they were committed.
//!
//! Their clients may have been answered long before. A snapshot from the time in between lacks their rows, and a reader
//! that cannot renew its snapshot no longer finds them prepared. So what they had locked is remembered.

use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use pg::shared_memory::Shared;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::participants::{locks_if_in_doubt, with_partitions};
use crate::txn::old_snapshots::sees;

/// The number of locks that are remembered. Later ones replace the oldest.
const MOST_LOCKS: usize = 4096;

/// The write locks of the latest participants that were committed late.
pub struct LateCommits {
    /// The greatest transaction id among them; 0 if there is none.
    greatest_xid: AtomicU64,
    /// How many locks have been recorded since the server's start.
    count: AtomicU64,
    locks: [Lock; MOST_LOCKS],
}

struct Lock {
    /// Zero while the slot is free.
    xid: AtomicU64,
    rel: AtomicU32,
    /// When the participant was prepared, as a `timestamptz`.
    prepared: AtomicI64,
}

/// This node's late commits.
#[allow(unsafe_code)]
pub static LATE_COMMITS: Shared<LateCommits> =
    // SAFETY: zero is a valid atomic integer.
    unsafe { Shared::zeroed(c"shardman late commits", || 1) };

/// Records the locks of a participant that is about to be committed, if it is in doubt.
pub fn before_commit_prepared(gid: &str) -> Result<(), Report> {
    let Some(late) = LATE_COMMITS.get() else { return Ok(()) };
    for (xid, rel, prepared) in locks_if_in_doubt(gid)? {
        let xid = transaction::full_xid(xid);
        let slot = &late.locks[late.count.fetch_add(1, Ordering::AcqRel) as usize % MOST_LOCKS];
        slot.rel.store(rel.to_u32(), Ordering::Relaxed);
        slot.prepared.store(prepared, Ordering::Relaxed);
        slot.xid.store(xid, Ordering::Release);
        late.greatest_xid.fetch_max(xid, Ordering::AcqRel);
    }
    Ok(())
}

/// Whether a snapshot of this transaction may be older than a late commit. Raises nothing.
#[allow(unsafe_code)]
pub fn may_be_missed() -> bool {
    let greatest = LATE_COMMITS.get().map_or(0, |it| it.greatest_xid.load(Ordering::Acquire));
    // SAFETY: only this backend's main thread writes the variable.
    let xmin = unsafe { pg_sys::TransactionXmin }.into_inner();
    // Ids are compared modulo 2^32. One that is too old to compare leads to the full check.
    greatest != 0 && (greatest as u32).wrapping_sub(xmin).cast_signed() >= 0
}

/// Whether a snapshot lacks a late commit that was prepared before `since`, and had locked one of the relations or their
/// partitions.
///
/// # Safety
/// `snapshot` is null or valid.
#[allow(unsafe_code)]
pub unsafe fn is_missed(
    snapshot: pg_sys::Snapshot,
    relations: &[pg_sys::Oid],
    since: pg_sys::TimestampTz,
) -> Result<bool, Report> {
    let Some(late) = LATE_COMMITS.get().filter(|_| !snapshot.is_null() && may_be_missed()) else {
        return Ok(false);
    };
    let is_unseen = |lock: &&Lock| {
        let xid = lock.xid.load(Ordering::Acquire);
        // SAFETY: the snapshot is not null, and so it is valid.
        xid != 0 && lock.prepared.load(Ordering::Relaxed) < since && unsafe { !sees(snapshot, xid) }
    };
    let unseen = late.locks.iter().filter(is_unseen);
    let locked: Vec<_> = unseen.map(|lock| lock.rel.load(Ordering::Relaxed)).collect();
    Ok(!locked.is_empty()
        && with_partitions(relations)?.iter().any(|rel| locked.contains(&rel.to_u32())))
}
