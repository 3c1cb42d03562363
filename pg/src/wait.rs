//! Waits that answer to cancel and end with the postmaster.

use std::ffi::CString;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use pgrx::pg_sys;

use crate::compat;
use crate::error::report::Report;

macro_rules! wait_events {
    ($($event:ident: $description:literal,)*) => {
        /// What a process waits for. From PostgreSQL 17 on, `pg_stat_activity.wait_event` shows the name with the
        /// prefix `Shardman`; earlier versions show `Extension`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum WaitEvent {
            $(#[doc = $description] $event,)*
        }

        const EVENT_NAMES: &[&str] = &[$(concat!("Shardman", stringify!($event))),*];
    };
}

wait_events! {
    CatalogUpdate: "Waiting for the catalogues to show what the metadata log has decided.",
    CommitGate: "Waiting for a cluster-wide snapshot to let commits continue.",
    Connect: "Waiting for a connection to another node to be established.",
    ConnectionSlot: "Waiting for a pooled session or a free connection on another node.",
    DdlApply: "Waiting for a prepared part of a schema change to be resolved.",
    DdlLock: "Waiting for the cluster's DDL lock.",
    Failover: "Waiting for another node to fail over or to return, before the statement runs again.",
    FollowerFlush: "Waiting for the standby and the replicas to confirm this node's commits.",
    Job: "Waiting for the next attempt at a step of a job.",
    MetadataLog: "Waiting for an answer or a new entry of the metadata log.",
    Promotion: "Waiting for this standby to be promoted.",
    RemoteCancel: "Waiting for another node to accept a cancel request.",
    RemoteResult: "Waiting for another node to answer or to accept more data.",
    ReplicaApply: "Waiting for replicas to receive or apply changes.",
    ReplicaStream: "Waiting for changes from the node whose partitions have replicas here.",
    RowLog: "Waiting for a row log to accept or apply changes.",
    Serving: "Waiting for this node to be allowed to serve.",
    Snapshot: "Waiting for commits to finish, or for the next attempt at a cluster-wide snapshot.",
    TableLock: "Waiting for the next attempt to lock tables on all nodes.",
    Transfer: "Waiting for a transfer of rows to catch up, or for its replication slot.",
    Throttle: "Waiting for the rate limit of a transfer or verification.",
    UniqueConflict: "Waiting for a transaction that has written the same unique key.",
    WorkerIdle: "Waiting for the next pass of a background worker.",
}

/// PostgreSQL's number for each [`WaitEvent`]. Every process inherits the numbers from the postmaster.
static EVENT_IDS: [AtomicU32; EVENT_NAMES.len()] =
    [const { AtomicU32::new(pg_sys::PG_WAIT_EXTENSION) }; EVENT_NAMES.len()];

impl WaitEvent {
    /// Registers all names. Called whenever the postmaster has created shared memory, and not at the first wait,
    /// because registration takes a lock and may raise an error.
    pub fn register_all() {
        for (name, id) in EVENT_NAMES.iter().zip(&EVENT_IDS) {
            let name = CString::new(*name).expect("an identifier has no NUL");
            id.store(compat::register_wait_event(&name), Ordering::Relaxed);
        }
    }

    /// The `wait_event_info` that PostgreSQL's wait functions take. Reading it takes no lock and never raises.
    pub fn id(self) -> u32 {
        EVENT_IDS[self as usize].load(Ordering::Relaxed)
    }
}

/// Waits for `time`, or until another process sets this one's latch.
#[allow(unsafe_code)]
pub fn pause(event: WaitEvent, time: Duration) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    // SAFETY: `MyLatch` belongs to this process for as long as it runs.
    unsafe {
        pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, time.as_millis() as i64, event.id())
    };
    reset_latch();
}

/// Resets this process's latch, and acts on the interrupts that may have set it.
#[allow(unsafe_code)]
pub(crate) fn reset_latch() {
    // SAFETY: `MyLatch` belongs to this process for as long as it runs.
    unsafe { pg_sys::ResetLatch(pg_sys::MyLatch) };
    pgrx::check_for_interrupts();
}

/// Waits for all of `time`, even if the latch is set meanwhile.
pub fn sleep(event: WaitEvent, time: Duration) {
    let deadline = Instant::now() + time;
    while let Some(left) =
        deadline.checked_duration_since(Instant::now()).filter(|it| !it.is_zero())
    {
        pause(event, left.max(Duration::from_millis(1)));
    }
}

/// Checks `condition` at once and then after each `interval`. Returns false if it is still false after `timeout`.
pub fn wait_until(
    event: WaitEvent,
    timeout: Duration,
    interval: Duration,
    mut condition: impl FnMut() -> Result<bool, Report>,
) -> Result<bool, Report> {
    let begun = Instant::now();
    while !condition()? {
        if begun.elapsed() >= timeout {
            return Ok(false);
        }
        pause(event, interval);
    }
    Ok(true)
}

/// Repeats `attempt` after each `interval` while it fails with a transient error. After `timeout` that error is returned.
pub fn retry<T, E>(
    event: WaitEvent,
    timeout: Duration,
    interval: Duration,
    is_transient: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(error) if is_transient(&error) && begun.elapsed() < timeout => {
                pause(event, interval)
            }
            result => return result,
        }
    }
}
