//! Starts a worker for each log, and ends what has stood in a worker's way for too long.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::row_log::RowLogId;
use pg::transaction::{catching_errors, in_transaction};
use pg::{Report, clock};
use pgrx::bgworkers::DynamicBackgroundWorker;
use pgrx::prelude::*;
use raft::{Request, Response};

use super::refusal::unexpected;
use super::{applier, progress};
use crate::catalog;
use crate::node::identity::{my_identity, my_identity_if_any};
use crate::node::log_client;
use crate::node::worker::{LastError, end_orphans, has_ended};
use crate::txn::deadlock::{self, give_way};

/// Between two looks at what logs there are.
const LOOK: Duration = Duration::from_millis(500);
/// Between two looks at workers that are waited for.
const WATCH: Duration = Duration::from_millis(50);
/// A worker that has been at an entry for so long is in somebody's way, or
/// somebody is in its, in milliseconds.
const LONG: u64 = 100;
/// Who neither ends nor runs anything loses its connection after this time.
const TIMEOUT: Duration = Duration::from_secs(1);

/// What one look leaves to the next.
#[derive(Default)]
pub struct Launcher {
    workers: HashMap<RowLogId, DynamicBackgroundWorker>,
    /// Since when a process has been in the way.
    in_the_way: HashMap<i32, Instant>,
    looked: Option<Instant>,
    last_error: LastError,
}

impl Launcher {
    /// Without workers of a launcher that was lost.
    pub fn begin() -> Launcher {
        end_orphans(applier::TYPE);
        Launcher::default()
    }

    /// Does what is due, and says when something may be due again.
    pub fn look_after(&mut self) -> Duration {
        if self.looked.is_none_or(|looked| looked.elapsed() >= LOOK) {
            self.looked = Some(Instant::now());
            let done = self.look();
            self.last_error.note("could not look at logs", done);
        }
        if self.workers.is_empty() {
            return LOOK;
        }
        if let Err(report) = self.watch() {
            log!("shardman: could not look at who holds up a log: {}", report.message);
        }
        WATCH
    }

    fn look(&mut self) -> Result<(), Report> {
        let is_ready = in_transaction(|| Ok(catalog::is_installed()))?;
        if !is_ready || my_identity_if_any()?.is_none() {
            return Ok(());
        }
        let view = match catching_errors(|| log_client::ask(&Request::RowLogs))? {
            Response::RowLogs(view) => view,
            other => return Err(unexpected(other)),
        };
        self.workers.retain(|_, worker| !has_ended(worker));
        let logs: Vec<_> = view.logs.iter().map(|log| log.id).collect();
        progress::keep(&logs);
        // A node that joins is given the rows of the tables and the position that goes with them.
        if in_transaction(is_joining)? {
            return Ok(());
        }
        for log in logs {
            if self.workers.contains_key(&log) {
                continue;
            }
            match applier::start(log) {
                Some(worker) => drop(self.workers.insert(log, worker)),
                None => {
                    return Err(Report::new(
                        PgSqlErrorCode::ERRCODE_INSUFFICIENT_RESOURCES,
                        "no background worker is free for a log; raise max_worker_processes",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Has whoever holds up a worker give way: the log has decided about the rows
    /// that it holds.
    fn watch(&mut self) -> Result<(), Report> {
        let mut blockers = Vec::new();
        for log in self.workers.keys() {
            let Some(slot) = progress::slot(*log) else { continue };
            let since = slot.busy_since.load(Ordering::Acquire);
            let worker = slot.worker.load(Ordering::Acquire);
            if since == 0 || worker == 0 || clock::now().saturating_sub(since) < LONG {
                continue;
            }
            blockers.extend(in_transaction(|| blockers_of(worker))?);
        }
        self.in_the_way.retain(|pid, _| blockers.iter().any(|(other, _)| other == pid));
        for (pid, is_idle) in blockers {
            let since = *self.in_the_way.entry(pid).or_insert_with(Instant::now);
            if !is_idle {
                give_way(pid, "A log has decided about rows that the transaction holds.");
            } else if since.elapsed() > TIMEOUT {
                log!(
                    "shardman: ending process {pid}, which idles in a transaction that a log cannot wait for"
                );
                // SAFETY: a process of this server, a moment ago.
                unsafe { libc::kill(pid, libc::SIGTERM) };
            }
        }
        Ok(())
    }
}

fn is_joining() -> Result<bool, Report> {
    let (me, registry) = (my_identity()?.node_id, catalog::registry()?);
    Ok(registry.member(me).is_none_or(|own| !own.is_active && !own.is_down && !own.is_witness))
}

/// Clients that a worker waits for, directly or not, and whether each is idle.
/// Those that have appended their changes are not among them: they wait for the
/// worker and hold nothing that it wants.
fn blockers_of(worker: i32) -> Result<Vec<(i32, bool)>, Report> {
    let rows = Spi::connect(|client| {
        let found = client.select(
            "WITH RECURSIVE blocker(pid) AS (
                 SELECT pg_catalog.unnest(pg_catalog.pg_blocking_pids($1))
                 UNION
                 SELECT pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)) FROM blocker WHERE pid > 0)
             SELECT a.pid, a.state OPERATOR(pg_catalog.=) ANY (ARRAY['idle in transaction', 'idle in transaction (aborted)'])
             FROM blocker JOIN pg_catalog.pg_stat_activity AS a ON a.pid = blocker.pid
             WHERE a.backend_type OPERATOR(pg_catalog.=) 'client backend'",
            None,
            &[worker.into()],
        )?;
        let mut rows = Vec::new();
        for row in found {
            if let Some(pid) = row.get::<i32>(1)? {
                rows.push((pid, row.get::<bool>(2)?.unwrap_or_default()));
            }
        }
        Ok::<_, pgrx::spi::Error>(rows)
    })?;
    Ok(rows.into_iter().filter(|(pid, _)| !deadlock::has_asked_log(*pid)).collect())
}
