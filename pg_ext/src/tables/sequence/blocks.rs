//! What is left of this node's blocks, in shared memory.
//!
//! The counter itself is PostgreSQL's sequence. One lock separates drawing values (shared) from installing a new block
//! (exclusive), so a value that is drawn under it belongs to the block that was checked.

use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use cluster::SequenceId;
use pg::session;
use pg::shared_memory::{Shared, SharedLock};
use pgrx::prelude::*;

/// The blocks of this node's sequences.
// SAFETY: atomics; all zeroes is a free slot.
#[allow(unsafe_code)]
pub static SLOTS: Shared<Slot> = unsafe { Shared::zeroed(c"shardman sequences", || COUNT) };
/// Separates drawing values from installing a new block.
pub static LOCK: SharedLock = SharedLock::new(c"shardman sequences");

/// The number of slots. Further sequences evict others, which then take a new block.
const COUNT: usize = 4096;
/// While a process installs a block, `left` holds this value plus its process id.
const INSTALLING: i64 = i64::MIN;
/// The number of slots that are searched for a sequence, from the one that its OID hashes to.
const PROBE_LENGTH: usize = 8;

/// One sequence's block.
pub struct Slot {
    /// The sequence's OID; 0 if the slot is free.
    rel: AtomicU32,
    /// The generation of the sequence that the block belongs to.
    id: AtomicU64,
    /// The file whose counter was set for the block. A rollback of SET UNLOGGED brings another back.
    file: AtomicU32,
    /// Values that are left; below 0 after several have tried in vain.
    left: AtomicI64,
}

/// The lock while it is held. An error releases it with all others of its kind.
struct Held(*mut pg_sys::LWLock);

impl Held {
    #[allow(unsafe_code)]
    fn take(mode: pg_sys::LWLockMode::Type) -> Self {
        let lock = LOCK.as_ptr();
        // SAFETY: the lock is allocated at start-up, before any backend runs statements.
        unsafe { pg_sys::LWLockAcquire(lock, mode) };
        Held(lock)
    }

    /// Releases the lock. `Drop` cannot do this, because an error has released it already.
    #[allow(unsafe_code)]
    fn release(self) {
        // SAFETY: taken in `take`, and no error has come between.
        unsafe { pg_sys::LWLockRelease(self.0) }
    }
}

fn candidate_slots(rel: pg_sys::Oid) -> impl Iterator<Item = &'static Slot> {
    let home = rel.to_u32().wrapping_mul(0x9E37_79B1) as usize;
    let slots = SLOTS.all();
    (0..PROBE_LENGTH).filter_map(move |step| slots.get(home.wrapping_add(step) % COUNT))
}

/// Draws by `next` if this node's block has a value left. `next` runs under a
/// lightweight lock: it must not wait for heavy locks.
pub fn draw(rel: pg_sys::Oid, id: SequenceId, next: impl FnOnce() -> i64) -> Option<i64> {
    let file = file_of(rel);
    let held = Held::take(pg_sys::LWLockMode::LW_SHARED);
    let slot = candidate_slots(rel).find(|slot| is_of(slot, rel, id, file));
    let has_value = slot.is_some_and(|slot| {
        slot.left.load(Ordering::Relaxed) > 0 && slot.left.fetch_sub(1, Ordering::Relaxed) > 0
    });
    let value = has_value.then(next);
    held.release();
    value
}

#[allow(unsafe_code)]
fn file_of(rel: pg_sys::Oid) -> u32 {
    // SAFETY: the sequence is locked for drawing or setting, and an open relation has its pg_class row.
    unsafe {
        (*pg::relation::entry(&pgrx::PgRelation::with_lock(rel, pg_sys::NoLock as i32)).rd_rel)
            .relfilenode
            .to_u32()
    }
}

fn is_of(slot: &Slot, rel: pg_sys::Oid, id: SequenceId, file: u32) -> bool {
    slot.file.load(Ordering::Relaxed) == file
        && slot.rel.load(Ordering::Relaxed) == rel.to_u32()
        && slot.id.load(Ordering::Relaxed) == id.0
}

/// Installs a block of `count` values; `begin` puts PostgreSQL's sequence where the block begins, under the lock and
/// without waiting for heavyweight locks. That is on disk before a value is drawn: a server restored from its WAL shows
/// which values may be in use.
#[allow(unsafe_code)]
pub fn install(rel: pg_sys::Oid, id: SequenceId, count: u32, begin: impl FnOnce()) {
    let file = file_of(rel);
    let held = Held::take(pg_sys::LWLockMode::LW_EXCLUSIVE);
    let own = candidate_slots(rel).find(|slot| slot.rel.load(Ordering::Relaxed) == rel.to_u32());
    let free = || candidate_slots(rel).find(|slot| slot.rel.load(Ordering::Relaxed) == 0);
    if let Some(slot) = own.or_else(free).or_else(|| candidate_slots(rel).next()) {
        // The block has no values until the sequence is set to its start.
        slot.left.store(0, Ordering::Relaxed);
        slot.rel.store(rel.to_u32(), Ordering::Relaxed);
        slot.id.store(id.0, Ordering::Relaxed);
        slot.file.store(file, Ordering::Relaxed);
        begin();
        let ours = INSTALLING + i64::from(session::process_id());
        slot.left.store(ours, Ordering::Relaxed);
        held.release();
        // SAFETY: the end of what this process has written last.
        unsafe { pg_sys::XLogFlush(pg_sys::XactLastRecEnd) };
        // Another backend may have set the sequence meanwhile, which has made the block void.
        let (count, order) = (i64::from(count), Ordering::Relaxed);
        slot.left.compare_exchange(ours, count, order, order).ok();
        return;
    }
    held.release();
}

/// Discards what is left of a sequence's block.
pub fn discard(id: SequenceId) {
    discard_where(|slot| slot.id.load(Ordering::Relaxed) == id.0);
}

/// Discards all blocks. A node that is marked as down does not hear of `setval`, which makes a block void.
pub fn discard_all_blocks() {
    discard_where(|_| true);
}

fn discard_where(is_void: impl Fn(&Slot) -> bool) {
    let held = Held::take(pg_sys::LWLockMode::LW_EXCLUSIVE);
    for slot in SLOTS.all().iter().filter(|slot| is_void(slot)) {
        slot.left.store(0, Ordering::Relaxed);
    }
    held.release();
}

/// Whether this node's block has a value left at the moment.
pub fn has_values(rel: pg_sys::Oid, id: SequenceId) -> bool {
    let file = file_of(rel);
    let held = Held::take(pg_sys::LWLockMode::LW_SHARED);
    let slot = candidate_slots(rel).find(|slot| is_of(slot, rel, id, file));
    let has_values = slot.is_some_and(|slot| slot.left.load(Ordering::Relaxed) > 0);
    held.release();
    has_values
}
