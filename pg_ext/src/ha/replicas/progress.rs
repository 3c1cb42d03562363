//! How far this server is with what other nodes have sent for its replicas, as all backends see it.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use cluster::NodeId;
use pg::clock::now;
use pg::shared_memory::Shared;

/// For how long a reader has changes be brought into the replicas at once.
const HURRIES_FOR: u64 = 1000;

/// Of what one node has sent. All zeroes at first.
pub struct Progress {
    /// Its id; 0 if there is none.
    source: AtomicU32,
    /// Behind the last complete piece that is on disk here.
    received: AtomicU64,
    /// Behind the last piece that is in the replicas.
    applied: AtomicU64,
    /// The transaction of this node that has brought it there.
    applied_by: AtomicU64,
    /// Whether the applied pieces leave a part of a distributed transaction prepared on the source.
    has_prepared: AtomicBool,
    /// When a reader has last found something missing.
    awaited: AtomicU64,
    /// The node goes on with no commit that is not on disk here before this moment.
    leased_until: AtomicU64,
    /// When a backend has last asked for a longer lease.
    asked: AtomicU64,
}

pub static PROGRESS: Shared<Progress> =
    // SAFETY: atomics.
    unsafe { Shared::zeroed(c"shardman replicas", || 64) };

/// Of what a node has sent, if a worker has received something of it since the server's start.
pub fn of(source: NodeId) -> Option<&'static Progress> {
    PROGRESS.all().iter().find(|it| it.source.load(Ordering::Acquire) == source.0)
}

/// Whether that is so of any node. Raises nothing.
pub fn are_received() -> bool {
    PROGRESS.all().iter().any(|it| it.source.load(Ordering::Acquire) != 0)
}

/// Of what a node has sent, for the worker; `None` if there are too many nodes.
pub fn begin(source: NodeId) -> Option<&'static Progress> {
    let take = |it: &&Progress| {
        it.source.compare_exchange(0, source.0, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    };
    of(source).or_else(|| PROGRESS.all().iter().find(take))
}

impl Progress {
    /// Pieces before this one are on disk. To be called before the node hears of it.
    pub fn note_received(&self, until: u64) {
        self.received.store(until, Ordering::Release);
    }

    /// Records whether a part of a distributed transaction is prepared on the source. Called before
    /// `note_applied`, so that a reader which sees the new position sees this, too.
    pub fn note_prepared(&self, has_prepared: bool) {
        self.has_prepared.store(has_prepared, Ordering::Release);
    }

    /// Pieces before this one are in the replicas, by this transaction and earlier ones.
    pub fn note_applied(&self, until: u64, by: u64) {
        self.applied_by.store(by, Ordering::Release);
        self.applied.store(until, Ordering::Release);
    }

    /// Behind the last complete piece that is on disk here.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Acquire)
    }

    /// Whether pieces before this one are in the replicas. If not, the worker hurries.
    pub fn has_applied(&self, until: u64) -> bool {
        let has_applied = self.applied.load(Ordering::Acquire) >= until;
        if !has_applied {
            self.awaited.store(now(), Ordering::Relaxed);
        }
        has_applied
    }

    /// Whether readers wait for what is not in the replicas.
    pub fn is_awaited(&self) -> bool {
        now().saturating_sub(self.awaited.load(Ordering::Relaxed)) < HURRIES_FOR
    }

    /// The transaction after which the replicas have everything that has been received.
    ///
    /// There is none while a part of a distributed transaction is prepared on the source: its client
    /// may have been told of the commit, and only the source makes readers wait for it.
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

    /// Whether the node still waits for this one with each commit.
    pub fn is_leased(&self) -> bool {
        now() < self.leased_until.load(Ordering::Acquire)
    }

    /// Whether this backend is the one to ask the node for a longer lease: the present one has less
    /// than this left.
    pub fn is_to_be_renewed(&self, left: u64) -> bool {
        let (now, asked) = (now(), self.asked.load(Ordering::Relaxed));
        let is_due = now + left >= self.leased_until.load(Ordering::Acquire) && now >= asked + left;
        is_due
            && self.asked.compare_exchange(asked, now, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// The node has granted a lease that was asked for at this moment.
    pub fn note_lease(&self, asked: u64, length: u64) {
        self.leased_until.fetch_max(asked + length, Ordering::AcqRel);
    }
}
