//! Starts an applier for each log, and cancels transactions that block one for too long.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::row_log::RowLogId;
use pg::query::select;
use pg::transaction::{catching_errors, in_transaction};
use pg::{Report, clock};
use pgrx::prelude::*;

use super::{applier, progress};
use crate::catalog;
use crate::node::identity::{my_identity, my_identity_if_any};
use crate::node::log_client;
use crate::node::worker::{LastError, Workers, end_all, end_orphans};
use crate::timeouts::{
    ROW_LOG_BLOCKER_CHECK_INTERVAL, ROW_LOG_IDLE_BLOCKER_TIMEOUT, ROW_LOG_LAUNCH_INTERVAL,
};
use crate::txn::deadlock::{self, cancel_statement};

/// An applier that has spent this long on an entry is presumed to be blocked.
const BLOCKED_AFTER_MS: u64 = 100;

/// The supervisor's state for the appliers of row logs.
#[derive(Default)]
pub struct Launcher {
    workers: Workers<RowLogId>,
    /// Since when each process has been blocking an applier.
    blocking_since: HashMap<i32, Instant>,
    checked_at: Option<Instant>,
    last_error: LastError,
}

impl Launcher {
    /// Creates the launcher, and ends the appliers that an earlier one has left.
    pub fn begin() -> Launcher {
        end_orphans(applier::TYPE);
        Launcher::default()
    }

    /// Runs the checks that are due, and returns the time until the next ones.
    pub fn supervise(&mut self) -> Duration {
        if self.checked_at.is_none_or(|checked_at| checked_at.elapsed() >= ROW_LOG_LAUNCH_INTERVAL)
        {
            self.checked_at = Some(Instant::now());
            let done = self.start_appliers();
            self.last_error.note("could not start the workers of logs", done);
        }
        if self.workers.is_empty() {
            return ROW_LOG_LAUNCH_INTERVAL;
        }
        if let Err(report) = self.cancel_blockers() {
            log!("shardman: could not check which transactions block a log: {}", report.message);
        }
        ROW_LOG_BLOCKER_CHECK_INTERVAL
    }

    fn start_appliers(&mut self) -> Result<(), Report> {
        let is_ready = in_transaction(|| Ok(catalog::is_installed()))?;
        if !is_ready || my_identity_if_any()?.is_none() {
            return Ok(());
        }
        let view = catching_errors(log_client::local_row_logs)?;
        self.workers.reap();
        let logs: Vec<_> = view.logs.iter().map(|log| log.id).collect();
        progress::retain_slots(&logs);
        // A witness has no tables, and a node that joins is given their rows with the position that goes with them.
        if !in_transaction(has_tables)? {
            return Ok(());
        }
        for log in logs {
            if !self.workers.start(log, applier::describe) {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_INSUFFICIENT_RESOURCES,
                    "no background worker is free for a log; raise max_worker_processes",
                )
                .hint("A change of max_worker_processes takes effect when the server restarts."));
            }
        }
        Ok(())
    }

    /// Cancels transactions that block an applier: the log has already decided about the rows that they hold.
    #[allow(unsafe_code)]
    fn cancel_blockers(&mut self) -> Result<(), Report> {
        let mut blockers = Vec::new();
        for log in self.workers.tasks() {
            let Some(slot) = progress::slot(log) else { continue };
            let since = slot.busy_since.load(Ordering::Acquire);
            let worker = slot.worker.load(Ordering::Acquire);
            if since == 0 || worker == 0 || clock::now().saturating_sub(since) < BLOCKED_AFTER_MS {
                continue;
            }
            blockers.extend(in_transaction(|| blockers_of(worker))?);
        }
        self.blocking_since.retain(|pid, _| blockers.iter().any(|(other, _)| other == pid));
        for (pid, is_idle) in blockers {
            let since = *self.blocking_since.entry(pid).or_insert_with(Instant::now);
            if !is_idle {
                cancel_statement(pid, "A log has decided about rows that the transaction holds.");
            } else if since.elapsed() > ROW_LOG_IDLE_BLOCKER_TIMEOUT {
                log!(
                    "shardman: ending process {pid}, which idles in a transaction that a log cannot wait for"
                );
                // SAFETY: `kill` takes no pointer; `pid` was a backend of this server a moment ago.
                unsafe { libc::kill(pid, libc::SIGTERM) };
            }
        }
        Ok(())
    }
}

/// Ends the appliers of a server that has left its cluster. Another cluster has other logs with the same ids.
pub fn forget_logs() -> Result<(), Report> {
    end_all(applier::TYPE).map(|()| progress::retain_slots(&[]))
}

fn has_tables() -> Result<bool, Report> {
    let (me, registry) = (my_identity()?.node_id, catalog::registry()?);
    Ok(registry.member(me).is_some_and(|own| own.is_active || own.is_down))
}

/// Clients that a worker waits for, directly or not, and whether each is idle.
/// Those that have appended their changes are not among them: they wait for the
/// worker and hold nothing that it wants.
fn blockers_of(worker: i32) -> Result<Vec<(i32, bool)>, Report> {
    let rows = select::<(i32, Option<bool>)>(
        "WITH RECURSIVE blocker(pid) AS (
             SELECT unnest(pg_blocking_pids($1))
             UNION
             SELECT unnest(pg_blocking_pids(pid)) FROM blocker WHERE pid > 0)
         SELECT a.pid, a.state = ANY (ARRAY['idle in transaction', 'idle in transaction (aborted)'])
         FROM blocker JOIN pg_stat_activity AS a ON a.pid = blocker.pid
         WHERE a.backend_type = 'client backend'",
        &[worker.into()],
    )?;
    let rows = rows.into_iter().map(|(pid, is_idle)| (pid, is_idle == Some(true)));
    Ok(rows.filter(|(pid, _)| !deadlock::has_asked_log(*pid)).collect())
}
