//! The deadlock detector of a node. It searches the cluster when a transaction waits here.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use cluster::deadlock::WaitGraph;
use pg::clock::EPOCH;
use pg::{Report, compat};
use pgrx::bgworkers::BackgroundWorker;
use pgrx::prelude::*;

use super::round::Round;
use super::victim::waiting_since;
use crate::catalog;
use crate::node::backend_slot::{self, backends_with_slots, slot_of};
use crate::node::identity::my_identity_if_any;
use crate::node::worker;
use crate::rpc::observers::Observers;
use crate::timeouts::{
    DEADLOCK_CONNECTION_IDLE_TIMEOUT, DEADLOCK_DDL_RECHECK_INTERVAL, DEADLOCK_MAX_RECHECK_INTERVAL,
    DEADLOCK_POLL_INTERVAL, DEADLOCK_RECHECK_INTERVAL,
};

/// Longer than any attempt of a schema change to lock a table, in microseconds.
const DDL_ATTEMPT_LIMIT_MICROS: i64 = 1_000_000;

/// A wait for a lock: process id, and since when.
type Wait = (i32, i64);

/// When the next search for a wait is due.
struct Recheck {
    due: Instant,
    pause: Duration,
}

/// The result of a search for deadlocks.
#[derive(Default)]
struct Search {
    /// The errors to log.
    errors: Vec<String>,
    is_during_ddl: bool,
}

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman deadlock detector", "shardman_deadlock_main");
}

pg::worker_main!(shardman_deadlock_main, worker::run(detect_deadlocks));

fn detect_deadlocks() {
    let mut observers = Observers::default();
    let mut known = HashMap::new();
    let mut logged = worker::LastWarnings::default();
    let mut last_wait = Instant::now();
    worker::idle(DEADLOCK_POLL_INTERVAL);
    worker::repeat(|| {
        // Connections are opened at half the timeout, to be ready for the search.
        let timeout = deadlock_timeout();
        let waits = long_waits(timeout / 2);
        if waits.iter().any(|(wait, _)| !known.contains_key(wait)) {
            open_connections(&mut observers);
        }
        if !waits.is_empty() {
            last_wait = Instant::now();
        } else if last_wait.elapsed() >= DEADLOCK_CONNECTION_IDLE_TIMEOUT {
            observers = Observers::default();
        }
        let waits: Vec<_> = waits
            .into_iter()
            .filter(|(_, waited)| *waited >= timeout)
            .map(|(wait, _)| wait)
            .collect();
        if !is_any_due(&mut known, &waits) {
            return Some(DEADLOCK_POLL_INTERVAL);
        }
        let Search { errors, is_during_ddl } = search(&mut observers).unwrap_or_else(|report| {
            let errors = vec![format!("could not look for deadlocks: {}", report.message)];
            Search { errors, ..Search::default() }
        });
        if is_during_ddl {
            let due = Instant::now() + DEADLOCK_DDL_RECHECK_INTERVAL;
            known
                .values_mut()
                .for_each(|known| *known = Recheck { due, pause: DEADLOCK_RECHECK_INTERVAL });
        }
        logged.note(errors);
        Some(DEADLOCK_POLL_INTERVAL)
    });
}

#[allow(unsafe_code)]
fn deadlock_timeout() -> Duration {
    // SAFETY: only this process's main thread writes the setting.
    Duration::from_millis(u64::try_from(unsafe { pg_sys::DeadlockTimeout }).unwrap_or(0))
}

/// The waits of this node's distributed transactions that have gone on for some time, and for how long. Raises no error
/// and takes no lock.
#[allow(unsafe_code)]
fn long_waits(timeout: Duration) -> Vec<(Wait, Duration)> {
    let now = backend_slot::now();
    // SAFETY: PGPROCs are never freed, and stale values are harmless.
    let waits = backends_with_slots().filter_map(|(pid, process, slot)| unsafe {
        if (*process).databaseId != pg_sys::MyDatabaseId {
            return None;
        }
        // What a schema change holds and what it waits for are seldom on one server.
        if let Some(since) = slot.schema_since().filter(|since| *since != 0) {
            return Some((pid, since));
        }
        if (*process).waitLock.is_null() {
            return None;
        }
        // `waitStart` is still zero at the beginning of a wait.
        let since = Some(waiting_since(process)).filter(|since| *since != EPOCH)?;
        let leader = (*process).lockGroupLeader;
        let leader = if leader.is_null() { process } else { leader };
        let slot = slot_of(leader)?;
        let is_distributed = slot.serves((*leader).pid).is_some()
            || !slot.coordinates(compat::transaction_of(leader)).is_empty();
        is_distributed.then_some((pid, since))
    });
    let waited = |since: i64| Duration::from_micros(u64::try_from(now - since).unwrap_or(0));
    waits.map(|wait| (wait, waited(wait.1))).filter(|(_, waited)| *waited >= timeout).collect()
}

/// Whether a wait is new or due for another search. If so, schedules the next search for each such wait.
fn is_any_due(known: &mut HashMap<Wait, Recheck>, waits: &[Wait]) -> bool {
    known.retain(|wait, _| waits.contains(wait));
    let now = Instant::now();
    let is_due = waits.iter().any(|wait| known.get(wait).is_none_or(|known| known.due <= now));
    if is_due {
        for wait in waits {
            let entry = known
                .entry(*wait)
                .or_insert(Recheck { due: now, pause: DEADLOCK_RECHECK_INTERVAL });
            if entry.due <= now {
                entry.due = now + entry.pause;
                entry.pause = (entry.pause * 2).min(DEADLOCK_MAX_RECHECK_INTERVAL);
            }
        }
    }
    is_due
}

/// Collects the waits of all nodes twice, and ends the deadlocks that are found both times.
fn search(observers: &mut Observers) -> Result<Search, Report> {
    let before_any_try = backend_slot::now() - DDL_ATTEMPT_LIMIT_MICROS;
    let first = round(observers)?;
    let graph = WaitGraph::join(&first.reports);
    let is_during_ddl = graph.schema_holder().is_some();
    if graph.deadlocks().is_empty() {
        return Ok(Search { errors: first.errors, is_during_ddl });
    }
    let second = round(observers)?;
    let graph = graph.confirmed_by(&WaitGraph::join(&second.reports));
    let Some(identity) = my_identity_if_any()? else { return Ok(Search::default()) };
    let mut deadlocks = graph.deadlocks();
    deadlocks.retain(|deadlock| graph.may_end(deadlock, identity.node_id, before_any_try));
    for deadlock in &deadlocks {
        let victim = deadlock.victim();
        if observers.end(deadlock, identity.node_id)? {
            log!(
                "shardman: deadlock between nodes, ended by failing the transaction of process {} on node {}\nDETAIL:  {}",
                victim.pid,
                victim.node,
                deadlock.detail().replace('\n', "\n\t")
            );
        }
    }
    Ok(Search { errors: second.errors, is_during_ddl })
}

/// Opens the connections that a search will need.
fn open_connections(observers: &mut Observers) {
    BackgroundWorker::transaction(AssertUnwindSafe(|| {
        if catalog::is_installed() {
            observers.open();
        }
    }));
}

/// Collects all waits in a transaction of its own, because PostgreSQL's activity data stays fixed within one.
fn round(observers: &mut Observers) -> Result<Round, Report> {
    // Unwinding is harmless: an error ends the process, which is restarted.
    BackgroundWorker::transaction(AssertUnwindSafe(|| {
        if catalog::is_installed() { observers.collect_waits() } else { Ok(Round::default()) }
    }))
}
