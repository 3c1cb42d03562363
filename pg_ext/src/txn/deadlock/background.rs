//! The deadlock detector of a node: it looks when something here waits.
#![allow(unsafe_code)]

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
use crate::node::backend_slot::{self, Place, places};
use crate::node::identity::my_identity_if_any;
use crate::node::worker;

/// Between two looks at this node's own waits, which are a look at an array.
const INTERVAL: Duration = Duration::from_millis(100);
/// A wait that was looked into and goes on is looked into again after this,
/// and after twice as long each time: a node may not have answered.
const AGAIN: Duration = Duration::from_secs(1);
const LATEST: Duration = Duration::from_secs(16);
/// The same while a transaction changes the schema: half as long as its tries for a table's lock.
const BESIDE_A_CHANGE: Duration = Duration::from_millis(200);
/// No wait for a lock of such a try lasts so long, in microseconds.
const LONGER_THAN_A_TRY: i64 = 1_000_000;
/// Sessions with other nodes are closed when nothing has waited for so long.
const KEPT: Duration = Duration::from_secs(10);

/// A wait for a lock: process id, and since when.
type Wait = (i32, i64);

/// When a wait is looked into again.
struct Known {
    due: Instant,
    pause: Duration,
}

/// What came of looking for deadlocks.
#[derive(Default)]
struct Look {
    /// What an operator should know.
    errors: Vec<String>,
    is_beside_a_change: bool,
}

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman deadlock detector", "shardman_deadlock_main");
}

#[allow(missing_docs)]
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn shardman_deadlock_main(_argument: pg_sys::Datum) {
    worker::run(detect_deadlocks);
}

fn detect_deadlocks() {
    let mut observers = Observers::default();
    let mut known = HashMap::new();
    let mut told = Vec::new();
    let mut last_wait = Instant::now();
    while worker::wait(INTERVAL) {
        worker::reread_settings();
        // Sessions are opened while there is still time.
        let timeout = deadlock_timeout();
        let waits = long_waits(timeout / 2);
        if waits.iter().any(|(wait, _)| !known.contains_key(wait)) {
            prepare(&mut observers);
        }
        if !waits.is_empty() {
            last_wait = Instant::now();
        } else if last_wait.elapsed() >= KEPT {
            observers = Observers::default();
        }
        let waits: Vec<_> = waits
            .into_iter()
            .filter(|(_, waited)| *waited >= timeout)
            .map(|(wait, _)| wait)
            .collect();
        if !is_any_due(&mut known, &waits) {
            continue;
        }
        let Look { errors, is_beside_a_change } = look(&mut observers).unwrap_or_else(|report| {
            let errors = vec![format!("could not look for deadlocks: {}", report.message)];
            Look { errors, ..Look::default() }
        });
        if is_beside_a_change {
            let due = Instant::now() + BESIDE_A_CHANGE;
            known.values_mut().for_each(|known| *known = Known { due, pause: AGAIN });
        }
        // The same trouble is told once, not with every look.
        if errors != told {
            errors.iter().for_each(|last_error| warning!("shardman: {last_error}"));
            told = errors;
        }
    }
}

fn deadlock_timeout() -> Duration {
    // SAFETY: reads the setting.
    Duration::from_millis(u64::try_from(unsafe { pg_sys::DeadlockTimeout }).unwrap_or(0))
}

/// The waits of this node's distributed transactions that have gone on for
/// some time, and for how long. Raises nothing and takes no lock.
fn long_waits(timeout: Duration) -> Vec<(Wait, Duration)> {
    let mut found = Vec::new();
    // SAFETY: the first PGPROCs are the backends', as many as there are places;
    // they are never freed, and what is read of them may change any time: it
    // is only a reason to look closer.
    unsafe {
        let now = pg_sys::GetCurrentTimestamp() + EPOCH;
        let processes = (*pg_sys::ProcGlobal).allProcs;
        for at in 0..places().len() {
            let process = processes.add(at);
            if (*process).databaseId != pg_sys::MyDatabaseId {
                continue;
            }
            let place = places().get(compat::process_number(process));
            // What it holds and what it waits for are seldom on one server.
            if let Some(since) = place.and_then(Place::schema_since).filter(|since| *since != 0) {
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
            // Not noted yet, for zero of PostgreSQL's epoch.
            if since == EPOCH {
                continue;
            }
            let waited = Duration::from_micros(u64::try_from(now - since).unwrap_or(0));
            if waited < timeout {
                continue;
            }
            let leader = (*process).lockGroupLeader;
            let worker_of = if leader.is_null() { process } else { leader };
            let Some(place) = places().get(compat::process_number(worker_of)) else { continue };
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

/// Whether a wait is new or was looked into long ago; then all of them are
/// taken as looked into now.
fn is_any_due(known: &mut HashMap<Wait, Known>, waits: &[Wait]) -> bool {
    known.retain(|wait, _| waits.contains(wait));
    let now = Instant::now();
    let is_due = waits.iter().any(|wait| known.get(wait).is_none_or(|known| known.due <= now));
    if is_due {
        for wait in waits {
            let entry = known.entry(*wait).or_insert(Known { due: now, pause: AGAIN });
            if entry.due <= now {
                entry.due = now + entry.pause;
                entry.pause = (entry.pause * 2).min(LATEST);
            }
        }
    }
    is_due
}

/// Looks twice at all nodes and ends what stands both times.
fn look(observers: &mut Observers) -> Result<Look, Report> {
    let before_any_try = backend_slot::now() - LONGER_THAN_A_TRY;
    let first = round(observers)?;
    let graph = WaitGraph::join(&first.reports);
    let is_beside_a_change = graph.schema_holder().is_some();
    if graph.deadlocks().is_empty() {
        return Ok(Look { errors: first.errors, is_beside_a_change });
    }
    let second = round(observers)?;
    let graph = graph.standing(&WaitGraph::join(&second.reports));
    let Some(identity) = my_identity_if_any()? else { return Ok(Look::default()) };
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
    Ok(Look { errors: second.errors, is_beside_a_change })
}

/// Opens the sessions that a look will need.
fn prepare(observers: &mut Observers) {
    BackgroundWorker::transaction(AssertUnwindSafe(|| {
        if catalog::is_installed() {
            observers.open();
        }
    }));
}

/// In a transaction of its own: what PostgreSQL tells of activity stays the
/// same within one.
fn round(observers: &mut Observers) -> Result<Round, Report> {
    // SAFETY of unwinding: an error ends the process, which starts anew.
    BackgroundWorker::transaction(AssertUnwindSafe(|| {
        if catalog::is_installed() { observers.look() } else { Ok(Round::default()) }
    }))
}
