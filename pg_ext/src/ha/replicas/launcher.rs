//! Starts a worker for each node whose partitions have replicas here.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use cluster::NodeId;
use pg::Report;
use pg::transaction::{catching_errors, in_transaction};
use pgrx::prelude::*;

use super::{decisions, journal, local, publisher, receiver};
use crate::catalog::{is_installed, registry};
use crate::node::identity::my_identity_if_any;
use crate::node::serving;
use crate::node::worker::{LastError, Workers, end_orphans};
use crate::settings;
use crate::timeouts::{EMPTY_STREAM_TIMEOUT, REPLICA_LAUNCHER_INTERVAL, REPLICA_SWEEP_INTERVAL};
use crate::txn::recovery::Unblocker;

/// The replica workers of this node, and the times of the last checks.
#[derive(Default)]
pub struct Launcher {
    workers: Workers<NodeId>,
    last_check: Option<Instant>,
    swept: Option<Instant>,
    /// The time since which each stream of this node has had no receiver.
    idle: HashMap<String, Instant>,
    unblocker: Unblocker,
    last_error: LastError,
    error_of_unblocking: LastError,
    error_of_sweeping: LastError,
}

impl Launcher {
    /// Creates a launcher, and terminates the workers that an earlier one has left.
    pub fn begin() -> Launcher {
        end_orphans(receiver::TYPE);
        Launcher::default()
    }

    /// Runs the checks that are due, and returns the time until the next call.
    pub fn supervise(&mut self) -> Duration {
        if self.last_check.is_none_or(|at| at.elapsed() >= REPLICA_LAUNCHER_INTERVAL) {
            self.last_check = Some(Instant::now());
            let done = self.check_workers();
            self.last_error.note("could not look after replicas", done);
        }
        let due = catching_errors(|| match my_identity_if_any()? {
            Some(_) => self.unblocker.look(),
            None => Ok(None),
        });
        let due = self.error_of_unblocking.note("could not look after failovers", due);
        due.flatten().unwrap_or(REPLICA_LAUNCHER_INTERVAL)
    }

    fn check_workers(&mut self) -> Result<(), Report> {
        let is_member = my_identity_if_any()?.is_some();
        let (sources, others) =
            if is_member { in_transaction(sources)? } else { Default::default() };
        self.workers.reap();
        for other in others {
            if !self.workers.contains(other) {
                // In this order: a journal that is gone while something of it was applied is a loss.
                in_transaction(|| {
                    decisions::delete_released(other)?;
                    local::reset_position(other)
                })?;
                journal::remove(other)?;
            }
        }
        // A restored server would consume changes from the original's slots.
        for source in sources.into_iter().filter(|_| serving::is_confirmed()) {
            if !self.workers.start(source, receiver::describe) {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_INSUFFICIENT_RESOURCES,
                    "no background worker is free for replicas; raise max_worker_processes",
                )
                .hint("A change of max_worker_processes takes effect when the server restarts."));
            }
        }
        if self.swept.is_none_or(|swept| swept.elapsed() >= REPLICA_SWEEP_INTERVAL) {
            self.swept = Some(Instant::now());
            let swept = in_transaction(local::sweep);
            self.error_of_sweeping.note("could not drop tables of former replicas", swept);
            self.close_idle_streams()?;
        }
        Ok(())
    }

    /// Drops the streams that have had no receiver for too long. The replicas that depended on them are rebuilt.
    fn close_idle_streams(&mut self) -> Result<(), Report> {
        let idle = in_transaction(publisher::idle)?;
        self.idle.retain(|name, _| idle.iter().any(|(it, _)| it == name));
        for (name, brings_rows) in idle {
            let since = self.idle.entry(name.clone()).or_insert_with(Instant::now).elapsed();
            let timeout =
                if brings_rows { settings::replica_timeout() } else { EMPTY_STREAM_TIMEOUT };
            if since > timeout {
                log!(
                    "shardman: dropping stream \"{name}\", which has had no receiver for too long"
                );
                in_transaction(|| publisher::close(&name))?;
            }
        }
        Ok(())
    }
}

/// The active nodes that this one has to follow, and the nodes, also removed ones, whose journals it does not need.
fn sources() -> Result<(BTreeSet<NodeId>, Vec<NodeId>), Report> {
    if !is_installed() {
        return Ok(Default::default());
    }
    let registry = registry()?;
    decisions::release_unused(&(&local::sources_of_replicas()? | &decisions::wanted()?))?;
    let held = local::sources()?;
    let others = journal::sources()?.into_iter().filter(|it| !held.contains(it)).collect();
    let is_active = |node: &NodeId| registry.member(*node).is_some_and(|member| member.is_active);
    Ok((held.into_iter().filter(is_active).collect(), others))
}
