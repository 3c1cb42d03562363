//! The deadlock detector of a node. It searches the cluster when a transaction waits here.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use cluster::deadlock::WaitGraph;
use pg::clock::EPOCH;
use pg::{Report, compat};
use pgrx::bgworkers::BackgroundWorker;
use pgrx::prelude::*;

use super::round::{Observers, Round};
use super::victim::waiting_since;
use crate::catalog;
use crate::node::backend_slot::{self, BackendSlot, backend_slots};
use crate::node::identity::my_identity_if_any;
use crate::node::worker;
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
    let mut found = Vec::new();
    // SAFETY: the first PGPROCs are the backends', one for each slot, and are never freed; stale values are harmless.
    unsafe {
        let now = pg_sys::GetCurrentTimestamp() + EPOCH;
        let processes = (*pg_sys::ProcGlobal).allProcs;
        for at in 0..backend_slots().len() {
            let process = processes.add(at);
            if (*process).databaseId != pg_sys::MyDatabaseId {
                continue;
            }
            let place = backend_slots().get(compat::process_number(process));
            // What such a transaction holds and what it waits for are seldom on one server.
            if let Some(since) =
                place.and_then(BackendSlot::schema_since).filter(|since| *since != 0)
            {
                let waited = Duration::from_micros(u64::try_from(now - since).unwrap_or(0));
                if waited >= timeout {
                    found.push((((*process).pid, since), waited));
                }
                continue;
            }
            if (*process).waitLock.is_null() {
                continue;
            }
            let since = waiting_since(process);
            // `waitStart` is still zero.
            if since == EPOCH {
                continue;
            }
            let waited = Duration::from_micros(u64::try_from(now - since).unwrap_or(0));
            if waited < timeout {
                continue;
            }
            let leader = (*process).lockGroupLeader;
            let worker_of = if leader.is_null() { process } else { leader };
            let Some(place) = backend_slots().get(compat::process_number(worker_of)) else {
                continue;
            };
            let transaction = compat::transaction_of(worker_of);
            if place.serves((*worker_of).pid).is_some()
                || !place.coordinates(transaction).is_empty()
            {
                found.push((((*process).pid, since), waited));
            }
        }
    }
    found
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
