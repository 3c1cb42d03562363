//! How this node's distributed transactions have ended since the server started, and how often a planner has failed.

use std::sync::atomic::{AtomicU64, Ordering};

use fdw::Ended;
use pg::shared_memory::Shared;
use pgrx::prelude::*;

/// The counters, in shared memory.
pub struct Counters {
    one_phase: AtomicU64,
    two_phase: AtomicU64,
    aborted: AtomicU64,
    recovered: AtomicU64,
    deadlocks: AtomicU64,
    planner_failures: AtomicU64,
}

#[allow(unsafe_code)]
pub static COUNTERS: Shared<Counters> =
    // SAFETY: the fields are atomic integers, for which zero is valid.
    unsafe { Shared::zeroed(c"shardman counters", || 1) };

/// Counts a transaction that this node coordinated.
pub fn note_end(how: Ended) {
    if let Some(counters) = COUNTERS.get() {
        let counter = match how {
            Ended::OnePhase => &counters.one_phase,
            Ended::TwoPhase => &counters.two_phase,
            Ended::Aborted => &counters.aborted,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Counts a participant that recovery has finished.
pub fn note_recovered() {
    if let Some(counters) = COUNTERS.get() {
        counters.recovered.fetch_add(1, Ordering::Relaxed);
    }
}

/// Counts a transaction that failed here to end a deadlock between nodes. Raises no error.
pub fn note_deadlock() {
    if let Some(counters) = COUNTERS.get() {
        counters.deadlocks.fetch_add(1, Ordering::Relaxed);
    }
}

/// This node's counters, as a JSON object.
#[pg_extern(sql = false)]
fn local_transaction_counters() -> pgrx::JsonB {
    let read = |counter: fn(&Counters) -> &AtomicU64| {
        COUNTERS.get().map_or(0, |counters| counter(counters).load(Ordering::Relaxed))
    };
    pgrx::JsonB(serde_json::json!({
        "one_phase": read(|c| &c.one_phase),
        "two_phase": read(|c| &c.two_phase),
        "aborted": read(|c| &c.aborted),
        "recovered": read(|c| &c.recovered),
        "deadlocks": read(|c| &c.deadlocks),
    }))
}

/// Counts a fast path of the planner that has failed.
pub fn note_planner_failure() {
    if let Some(counters) = COUNTERS.get() {
        counters.planner_failures.fetch_add(1, Ordering::Relaxed);
    }
}

#[pg_extern(sql = false)]
fn planner_failures() -> i64 {
    COUNTERS.get().map_or(0, |counters| counters.planner_failures.load(Ordering::Relaxed) as i64)
}
