//! The recovery worker of a node: a pass every two seconds.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::time::Instant;

use cluster::recovery::Tally;
use cluster::txn::settled_up_to;
use pgrx::bgworkers::BackgroundWorker;
use pgrx::prelude::*;

use super::nodes::Sessions;
use super::protocols;
use crate::catalog;
use crate::node::worker;
use crate::timeouts::{RECOVERY_GRACE_PERIOD, RECOVERY_INTERVAL};
use crate::txn::gate;

/// When earlier passes began, and the last incident of this node then.
#[derive(Default)]
struct Passes {
    long_ago: u64,
    since: VecDeque<(Instant, u64)>,
}

impl Passes {
    /// The last incident at the start of the latest pass that began at least [`RECOVERY_GRACE_PERIOD`] before `now`.
    /// Nothing that was prepared before that pass counts as young. The previous pass may be too recent, if the worker
    /// was woken early.
    fn incident_long_before(&mut self, now: Instant) -> u64 {
        while let Some((begun, incident)) = self.since.front().copied()
            && now.duration_since(begun) >= RECOVERY_GRACE_PERIOD
        {
            self.long_ago = incident;
            self.since.pop_front();
        }
        self.long_ago
    }

    fn record(&mut self, begun: Instant, incident: u64) {
        self.since.push_back((begun, incident));
    }
}

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman recovery worker", "shardman_recovery_main");
}

pg::worker_main!(shardman_recovery_main, worker::run(recover));

fn recover() {
    let mut sessions = Sessions::default();
    let mut logged = worker::LastWarnings::default();
    let mut passes = Passes::default();
    // The closing of a gate may wait for what is finished here.
    gate::exempt_process();
    worker::idle(RECOVERY_INTERVAL);
    worker::repeat(|| {
        let (begun, at_this_pass) = (Instant::now(), gate::last_incident());
        // Unwinding is harmless: an error ends the process, which is restarted.
        let done = BackgroundWorker::transaction(AssertUnwindSafe(|| {
            if !catalog::is_installed() {
                return Ok(Tally::default());
            }
            protocols::recover(&mut sessions)
        }));
        let errors = match done {
            Ok(tally) => {
                if tally.finished > 0 {
                    log!("shardman: finished {} prepared transactions", tally.finished);
                }
                let long_ago = passes.incident_long_before(begun);
                if let Some(incident) = settled_up_to(tally.leftovers, long_ago, at_this_pass) {
                    gate::settle(incident);
                }
                passes.record(begun, at_this_pass);
                tally.errors
            }
            Err(report) => vec![format!("recovery did not look everywhere: {}", report.message)],
        };
        logged.note(errors);
        Some(RECOVERY_INTERVAL)
    });
}
