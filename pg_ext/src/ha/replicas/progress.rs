//! The progress of the replica workers, in shared memory.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use cluster::NodeId;
use pg::clock::now;
use pg::shared_memory::Shared;

/// How long, in milliseconds, changes are applied without delay after a reader has found a replica behind.
const EAGER_APPLY_MS: u64 = 1000;

/// The progress with the changes of one source, initially all zeroes.
pub struct Progress {
    /// The source's id; 0 if the entry is free.
    source: AtomicU32,
    /// The number that follows the last complete piece on disk.
    received: AtomicU64,
    /// The number that follows the last applied piece.
    applied: AtomicU64,
    /// The local transaction that has applied that piece.
    applied_by: AtomicU64,
    /// Whether the applied pieces leave a part of a distributed transaction prepared on the source.
    has_prepared: AtomicBool,
    /// When a reader has last found something missing.
    awaited: AtomicU64,
    /// Until this time the source acknowledges no commit that is not on disk here.
    leased_until: AtomicU64,
    /// When a backend has last asked for a longer lease.
    asked: AtomicU64,
}

#[allow(unsafe_code)]
pub static PROGRESS: Shared<Progress> =
    // SAFETY: `Progress` consists of atomics, for which all zeroes are valid.
    unsafe { Shared::zeroed(c"shardman replicas", || 64) };

/// The entry of `source`, if a worker has received from it since the server started.
pub fn of(source: NodeId) -> Option<&'static Progress> {
    PROGRESS.all().iter().find(|it| it.source.load(Ordering::Acquire) == source.0)
}

/// Finds or claims the entry of `source` for its worker; `None` if all entries are taken.
pub fn begin(source: NodeId) -> Option<&'static Progress> {
    let take = |it: &&Progress| {
        it.source.compare_exchange(0, source.0, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    };
    of(source).or_else(|| PROGRESS.all().iter().find(take))
}

impl Progress {
    /// Records that the pieces before `until` are on disk. Must be called before they are confirmed to the source.
    pub fn record_received(&self, until: u64) {
        self.received.store(until, Ordering::Release);
    }

    /// Records whether a part of a distributed transaction is prepared on the source. Called before
    /// `record_applied`, so that a reader which sees the new position sees this, too.
    pub fn record_prepared(&self, has_prepared: bool) {
        self.has_prepared.store(has_prepared, Ordering::Release);
    }

    /// Records that transaction `by` and earlier ones have applied the pieces before `until`.
    pub fn record_applied(&self, until: u64, by: u64) {
        self.applied_by.store(by, Ordering::Release);
        self.applied.store(until, Ordering::Release);
    }

    /// The number that follows the last complete piece on disk.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Acquire)
    }

    /// Whether the pieces before `until` are applied. If not, the worker stops delaying changes.
    pub fn has_applied(&self, until: u64) -> bool {
        let has_applied = self.applied.load(Ordering::Acquire) >= until;
        if !has_applied {
            self.awaited.store(now(), Ordering::Relaxed);
        }
        has_applied
    }

    /// Whether readers wait for what is not in the replicas.
    pub fn is_awaited(&self) -> bool {
        now().saturating_sub(self.awaited.load(Ordering::Relaxed)) < EAGER_APPLY_MS
    }

    /// The transaction after which the replicas have everything that has been received.
    ///
    /// There is none while a part of a distributed transaction is prepared on the source: its client
    /// may have seen the commit succeed, and only the source makes readers wait for it.
    pub fn complete_since(&self) -> Option<u64> {
        let applied = self.applied.load(Ordering::Acquire);
        let by = self.applied_by.load(Ordering::Acquire);
        let has_prepared = self.has_prepared.load(Ordering::Acquire);
        if applied == 0 || applied != self.received.load(Ordering::Acquire) {
            self.awaited.store(now(), Ordering::Relaxed);
            return None;
        }
        (!has_prepared).then_some(by)
    }

    /// Whether the lease is valid, so that the source's commits wait for this node.
    pub fn is_leased(&self) -> bool {
        now() < self.leased_until.load(Ordering::Acquire)
    }

    /// Whether this backend is the one to renew the lease, because less than `left` milliseconds remain.
    pub fn is_to_be_renewed(&self, left: u64) -> bool {
        let (now, asked) = (now(), self.asked.load(Ordering::Relaxed));
        let is_due = now + left >= self.leased_until.load(Ordering::Acquire) && now >= asked + left;
        is_due
            && self.asked.compare_exchange(asked, now, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// Records a granted lease, which counts from the time at which it was `asked` for.
    pub fn record_lease(&self, asked: u64, length: u64) {
        self.leased_until.fetch_max(asked + length, Ordering::AcqRel);
    }
}
