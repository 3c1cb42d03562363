//! The recovery worker of a node: a pass every two seconds.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use cluster::txn::settled_up_to;
use pgrx::bgworkers::BackgroundWorker;
use pgrx::prelude::*;

use super::nodes::{GRACE, Sessions};
use super::pass;
use crate::catalog;
use crate::node::worker;
use crate::txn::gate;

const INTERVAL: Duration = Duration::from_secs(2);

/// When earlier passes began, and the last incident of this node then.
#[derive(Default)]
struct Passes {
    long_ago: u64,
    since: VecDeque<(Instant, u64)>,
}

impl Passes {
    /// The last incident when the latest pass began of those before which nothing was
    /// prepared that a pass that begins `now` takes for young. Whatever wakes the worker, a
    /// pass may follow soon after another.
    fn incident_long_before(&mut self, now: Instant) -> u64 {
        while let Some((begun, incident)) = self.since.front().copied()
            && now.duration_since(begun) >= GRACE
        {
            self.long_ago = incident;
            self.since.pop_front();
        }
        self.long_ago
    }

    fn note(&mut self, begun: Instant, incident: u64) {
        self.since.push_back((begun, incident));
    }
}

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register("shardman recovery worker", "shardman_recovery_main");
}

#[allow(missing_docs, unsafe_code)]
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn shardman_recovery_main(_argument: pg_sys::Datum) {
    worker::run(recover);
}

fn recover() {
    let mut sessions = Sessions::default();
    let mut told = Vec::new();
    let mut passes = Passes::default();
    // The closing of a gate may wait for what is finished here.
    gate::pass_freely();
    while worker::wait(INTERVAL) {
        worker::reread_settings();
        let (begun, at_this_pass) = (Instant::now(), gate::last_incident());
        // SAFETY of unwinding: an error ends the process, which starts anew.
        let done = BackgroundWorker::transaction(AssertUnwindSafe(|| {
            if !catalog::is_installed() {
                return Ok(pass::Tally::default());
            }
            pass::run(&mut sessions)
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
                passes.note(begun, at_this_pass);
                tally.errors
            }
            Err(report) => vec![format!("recovery did not look everywhere: {}", report.message)],
        };
        // The same trouble is told once, not every two seconds.
        if errors != told {
            errors.iter().for_each(|last_error| warning!("shardman: {last_error}"));
            told = errors;
        }
    }
}
