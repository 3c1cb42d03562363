//! How far this node has applied each log, in shared memory.

use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::row_log::{MAX_ROW_LOGS, RowLogId, RowLogPosition};
use pg::shared_memory::Shared;
use pg::wait::WaitEvent;
use pgrx::prelude::*;

/// The longest sleep before a waiting process checks its deadline.
const MAX_SLEEP_MS: i64 = 1000;

/// The progress of all row logs on this node.
#[allow(unsafe_code)]
pub static ROW_LOGS: Shared<Memory> =
    // SAFETY: `begin` turns zeroed memory into a valid `Memory`.
    unsafe { Shared::made(c"shardman row logs", Memory::begin) };

/// The shared state. Everything but the condition variable starts as zeroes.
pub struct Memory {
    slots: [Slot; MAX_ROW_LOGS],
    /// Broadcast when a position has advanced.
    moved: UnsafeCell<pg_sys::ConditionVariable>,
}

/// The progress of one log.
pub struct Slot {
    /// The log's id; 0 if the slot is free.
    log: AtomicU32,
    position: AtomicU64,
    /// The process id of the log's applier.
    pub worker: AtomicI32,
    /// When the applier began its current entry, in milliseconds of [`pg::clock::now`]; 0 if it is idle.
    pub busy_since: AtomicU64,
}

// SAFETY: the condition variable is used through PostgreSQL's functions only, which lock it; all else is atomic.
#[allow(unsafe_code)]
unsafe impl Sync for Memory {}

impl Memory {
    /// Initializes the condition variable.
    ///
    /// # Safety
    /// Zeroed shared memory, of which no other process knows.
    #[allow(unsafe_code)]
    pub unsafe fn begin(memory: *mut Memory) {
        // SAFETY: `memory` is allocated, and no other process uses it yet.
        unsafe { pg_sys::ConditionVariableInit((*memory).moved.get()) }
    }
}

/// The slot of a log, which is allocated on first use. None before the server has started up; there are as many as logs
/// can be, and those of removed ones are freed by [`retain_slots`].
pub fn slot(log: RowLogId) -> Option<&'static Slot> {
    let memory = ROW_LOGS.get()?;
    let find = || memory.slots.iter().find(|slot| slot.log.load(Ordering::Acquire) == log.0);
    loop {
        if let Some(found) = find() {
            return Some(found);
        }
        let free = memory.slots.iter().find(|slot| slot.log.load(Ordering::Acquire) == 0)?;
        // Another process may have taken an earlier slot for this log since the first search.
        if find().is_some() {
            continue;
        }
        // A process that loses the race searches again.
        let (took, seen) = (Ordering::AcqRel, Ordering::Acquire);
        if free.log.compare_exchange(0, log.0, took, seen).is_ok() {
            return Some(free);
        }
    }
}

/// Frees the slots of all logs but these.
pub fn retain_slots(logs: &[RowLogId]) {
    let Some(memory) = ROW_LOGS.get() else { return };
    for slot in &memory.slots {
        let log = RowLogId(slot.log.load(Ordering::Acquire));
        if log.0 != 0 && !logs.contains(&log) {
            slot.position.store(0, Ordering::Relaxed);
            slot.busy_since.store(0, Ordering::Relaxed);
            slot.log.store(0, Ordering::Release);
        }
    }
}

/// The position up to which a log is applied and visible on this node.
pub fn position(log: RowLogId) -> RowLogPosition {
    RowLogPosition(slot(log).map_or(0, |slot| slot.position.load(Ordering::Acquire)))
}

/// Publishes that all entries up to `to` are committed here. Raises nothing.
#[allow(unsafe_code)]
pub fn advance(log: RowLogId, to: RowLogPosition) {
    let (Some(slot), Some(memory)) = (slot(log), ROW_LOGS.get()) else { return };
    slot.position.fetch_max(to.0, Ordering::AcqRel);
    // SAFETY: the variable was initialized at start-up; it takes a spinlock and sets latches.
    unsafe { pg_sys::ConditionVariableBroadcast(memory.moved.get()) }
}

/// Waits until this node has applied a log up to `wanted`, and says whether it
/// has. Answers to cancel unless interrupts are held.
#[allow(unsafe_code)]
pub fn wait_for(log: RowLogId, wanted: RowLogPosition, timeout: Duration) -> bool {
    if position(log) >= wanted {
        return true;
    }
    let Some(memory) = ROW_LOGS.get() else { return false };
    let deadline = Instant::now() + timeout;
    let moved = memory.moved.get();
    // SAFETY: the variable was initialized at start-up; an error on the way, or the end of the transaction, takes this
    // process off the list.
    unsafe {
        pg_sys::ConditionVariablePrepareToSleep(moved);
        while position(log) < wanted && Instant::now() < deadline {
            let left = deadline.saturating_duration_since(Instant::now()).as_millis() as i64;
            let time = left.clamp(1, MAX_SLEEP_MS);
            pg_sys::ConditionVariableTimedSleep(moved, time, WaitEvent::RowLog.id());
        }
        pg_sys::ConditionVariableCancelSleep();
    }
    position(log) >= wanted
}
