//! The worker that applies one log on one node, in order, and reports its position to the metadata log.

use std::sync::atomic::Ordering;
use std::time::Instant;

use cluster::NodeId;
use cluster::metadata::MetadataCommand;
use cluster::row_log::{Accepted, RowLogCommand, RowLogId, RowLogPosition, Settled, batches};
use cluster::txn::TransactionName;
use pg::locks::wait_for_transaction;
use pg::relation::owner_of;
use pg::transaction::{catching_errors, check_deferred, defer_constraints, in_transaction};
use pg::{Report, clock, session, transaction};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::progress::{self, Slot};
use super::refusal::unexpected;
use super::{buffer, copy, position};
use crate::catalog::{ActingAs, Member, forget_registry, is_installed, last_table_id, registry};
use crate::node::identity::my_identity_if_any;
use crate::node::incarnation::current_incarnation;
use crate::node::{log_client, serving, worker};
use crate::tables::replicated::apply_own;
use crate::timeouts::{
    ROW_LOG_APPLY_RETRY_INTERVAL, ROW_LOG_LOCAL_COMMIT_TIMEOUT, ROW_LOG_REPORT_INTERVAL,
};
use crate::txn::gate;
use crate::txn::sync_commit::wait;

/// The worker's `pg_stat_activity.backend_type`.
pub const TYPE: &str = "shardman log worker";
/// Sets our locks apart from those that SQL can take, which have 1 and 2 there.
const LOCK_CLASS: u16 = 8;
/// How long one request waits for new entries.
const ENTRY_WAIT_MS: u64 = 500;
/// How long a request waits for the outcome of a local transaction, which is on its way to the log.
const OUTCOME_WAIT_MS: u64 = 20;

/// The maximum number of entries that one transaction applies.
const BATCH_ENTRIES: usize = 100;
/// The position is reported at once when it has advanced by this many entries.
const REPORT_ENTRIES: u64 = 500;

/// Describes the worker for a log.
pub fn describe(log: RowLogId) -> worker::Launch {
    let name = format!("shardman log {log}");
    worker::Launch { name, kind: TYPE, main: "shardman_row_log_main", argument: log.to_string() }
}

pg::worker_main!(shardman_row_log_main, worker::run_dynamic(apply_log));

fn apply_log(argument: &str) {
    // A snapshot of the cluster is not about what was committed elsewhere.
    gate::exempt_process();
    // The log has everything that a crash would lose.
    worker::fix_setting(("synchronous_commit", "off"));
    let Ok(log) = argument.parse().map(RowLogId) else { return };
    let Some(slot) = progress::slot(log) else { return };
    let mut applier =
        Applier { log, slot, seen: RowLogPosition::default(), reported: None, last_error: None };
    let begun = catching_errors(|| {
        worker::lock_task(LOCK_CLASS, log.0, 0);
        Ok(())
    })
    .and_then(|()| in_transaction(|| position::applied(log)));
    match begun {
        Ok(at) => progress::advance(log, at.unwrap_or_default()),
        Err(report) => return log!("shardman: log {log} is not applied: {}", report.message),
    }
    slot.worker.store(session::process_id(), Ordering::Release);
    while applier.pass() {}
    slot.worker.store(0, Ordering::Release);
}

struct Applier {
    log: RowLogId,
    slot: &'static Slot,
    /// Everything up to here is applied and known to be settled: a transaction of
    /// this node is applied before the log knows how it ended.
    seen: RowLogPosition,
    reported: Option<(RowLogPosition, Instant)>,
    /// The error that was last reported to the metadata log.
    last_error: Option<String>,
}

impl Applier {
    /// Waits for entries and applies them. Returns false if the log is gone.
    fn pass(&mut self) -> bool {
        worker::reread_settings();
        let done = self.poll();
        self.slot.busy_since.store(0, Ordering::Release);
        match done {
            Ok(goes_on) => goes_on,
            Err(report) => {
                let message = match &report.detail {
                    Some(detail) => format!("{}: {detail}", report.message),
                    None => report.message.clone(),
                };
                self.report_error(Some(message));
                worker::idle(ROW_LOG_APPLY_RETRY_INTERVAL);
                true
            }
        }
    }

    fn poll(&mut self) -> Result<bool, Report> {
        let Some(identity) = my_identity_if_any()? else { return Ok(false) };
        let me = identity.node_id;
        // Any change of the catalogues invalidates the registry.
        let own = in_transaction(|| {
            Ok(if is_installed() { registry()?.member(me).cloned() } else { None })
        })?;
        let Some(own) = own else { return Ok(false) };
        let after = self.seen;
        let is_settled = after >= progress::position(self.log);
        let limit_ms = if is_settled { ENTRY_WAIT_MS } else { OUTCOME_WAIT_MS };
        let request = Request::RowEntries { log: self.log, after, limit_ms };
        let (truncated, entries) = match catching_errors(|| log_client::ask(&request))? {
            Response::RowEntries { is_gone: true, .. } => return Ok(false),
            Response::RowEntries { truncated, entries, .. } => (truncated, entries),
            other => return Err(unexpected(other)),
        };
        // Asked after the entries have come, so that none is applied on top of overruled rows.
        if !serving::serves_clients() && catching_errors(|| copy::undo_overruled(self.log, &own))? {
            return Ok(true);
        }
        // Truncated entries are settled.
        self.seen = self.seen.max(truncated.min(progress::position(self.log)));
        if truncated > progress::position(self.log) {
            catching_errors(|| copy::fetch(self.log, &own, truncated))?;
        } else {
            self.process_entries(entries, &own)?;
        }
        self.report_error(None);
        self.report(me)?;
        Ok(true)
    }

    fn process_entries(
        &mut self,
        entries: Vec<(RowLogPosition, Accepted)>,
        own: &Member,
    ) -> Result<(), Report> {
        let mut batch: Vec<(RowLogPosition, Accepted)> = Vec::new();
        for (at, accepted) in entries {
            let is_own = accepted.transaction.coordinator == own.id;
            if is_own || accepted.settled == Settled::Pending || batch.len() == BATCH_ENTRIES {
                self.apply(std::mem::take(&mut batch))?;
            }
            if at <= progress::position(self.log) {
                if accepted.settled == Settled::Pending {
                    if is_own {
                        // The outcome was lost on its way to the log.
                        settle(accepted.transaction, own.id, true)?;
                    }
                    return Ok(());
                }
                self.seen = at;
                continue;
            }
            if is_own && (self.is_about_to_commit(at, &accepted)? || self.is_done(at, &accepted)?) {
                progress::advance(self.log, at);
                self.seen = at;
                continue;
            }
            if accepted.settled == Settled::Pending {
                let coordinator = accepted.transaction.coordinator;
                let is_gone = || {
                    in_transaction(|| {
                        forget_registry();
                        Ok(registry()?.member(coordinator).is_none())
                    })
                };
                // The local transaction has ended without committing, or its coordinator has left the cluster.
                if is_own || is_gone()? {
                    settle(accepted.transaction, own.id, false)?;
                }
                return Ok(());
            }
            batch.push((at, accepted));
        }
        self.apply(batch)
    }

    /// Waits briefly for a local transaction to commit its own entry, as it normally does. Returns whether it has.
    fn is_about_to_commit(&self, at: RowLogPosition, accepted: &Accepted) -> Result<bool, Report> {
        let is_decided = accepted.settled == Settled::Committed;
        let is_running = is_decided && accepted.transaction.incarnation == current_incarnation();
        catching_errors(|| {
            Ok(is_running && progress::wait_for(self.log, at, ROW_LOG_LOCAL_COMMIT_TIMEOUT))
        })
    }

    /// Whether a local transaction has committed its own entry. Waits for it if it is still running.
    fn is_done(&self, at: RowLogPosition, accepted: &Accepted) -> Result<bool, Report> {
        let transaction = accepted.transaction;
        if transaction.incarnation == current_incarnation() {
            in_transaction(|| {
                wait_for_transaction(pg_sys::TransactionId::from(transaction.xid as u32));
                Ok(())
            })?;
        }
        let applied = in_transaction(|| position::applied(self.log))?.unwrap_or_default();
        if applied < at {
            return Ok(false);
        }
        if accepted.settled == Settled::Pending {
            // The outcome was lost on its way to the log.
            settle(transaction, transaction.coordinator, true)?;
        }
        Ok(true)
    }

    /// Applies entries in one transaction, up to the first that needs a later schema: the change of the schema waits
    /// for those before it.
    fn apply(&mut self, entries: Vec<(RowLogPosition, Accepted)>) -> Result<(), Report> {
        if entries.is_empty() {
            return Ok(());
        }
        self.slot.busy_since.store(clock::now(), Ordering::Release);
        let (last, obstacle) = in_transaction(|| {
            let (mut last, mut obstacle) = (None, None);
            for (at, accepted) in &entries {
                if accepted.settled == Settled::Committed {
                    obstacle = missing_schema(accepted)?;
                    if obstacle.is_some() {
                        break;
                    }
                    apply_entry(accepted)?;
                }
                last = Some(*at);
            }
            last.map(|last| position::record(self.log, last)).transpose()?;
            Ok((last, obstacle))
        })?;
        self.slot.busy_since.store(0, Ordering::Release);
        if let Some(last) = last {
            progress::advance(self.log, last);
            self.seen = self.seen.max(last);
        }
        obstacle.map_or(Ok(()), |why| Err(waits_for_schema(why)))
    }

    /// Flushes the WAL and reports this node's position to the metadata log, if a report is due.
    fn report(&mut self, me: NodeId) -> Result<(), Report> {
        let at = progress::position(self.log);
        let is_due = match self.reported {
            None => true,
            Some((reported, when)) => {
                let behind = at.0.saturating_sub(reported.0);
                behind >= REPORT_ENTRIES
                    || (behind > 0 && when.elapsed() >= ROW_LOG_REPORT_INTERVAL)
            }
        };
        if !is_due {
            return Ok(());
        }
        position::flush();
        let positions = vec![(self.log, at)];
        propose(RowLogCommand::NoteApplied { node: me, positions })?;
        self.reported = Some((at, Instant::now()));
        in_transaction(|| position::clear(self.log, at))
    }

    /// Publishes why this node cannot apply the log, or with `None` that it can again.
    fn report_error(&mut self, message: Option<String>) {
        if self.last_error == message {
            return;
        }
        if let Some(message) = &message {
            warning!("shardman: log {} is not being applied: {message}", self.log);
        }
        let Ok(Some(identity)) = my_identity_if_any() else { return };
        let (node, log) = (identity.node_id, self.log);
        // Without a majority this fails, and the next pass sends it again.
        let sent = propose(RowLogCommand::NoteError { node, log, message: message.clone() });
        if sent.is_ok() {
            self.last_error = message;
        }
    }
}

/// Why an entry has to wait for a change of the schema, if it has to.
fn missing_schema(accepted: &Accepted) -> Result<Option<&'static str>, Report> {
    for (table, _) in buffer::pieces(&accepted.part.changes.0)? {
        let footprint = accepted.part.footprint.tables.iter().find(|it| it.table == table);
        if registry()?.replicated(table).is_none() {
            if table > last_table_id()? {
                return Ok(Some("A table of the entry has not been made here."));
            }
            // The table was dropped, unless the commit that creates it has yet to invalidate the registry.
            forget_registry();
        }
        let known = registry()?.replicated(table);
        if known.zip(footprint).is_some_and(|(known, it)| it.shape > known.shape) {
            return Ok(Some("A table of the entry is to be changed here first."));
        }
    }
    Ok(None)
}

/// Applies the changes of an entry, each table's as its owner. An entry is a transaction: constraints that can be
/// deferred hold at its end, and need not before.
fn apply_entry(accepted: &Accepted) -> Result<(), Report> {
    defer_constraints();
    let mut last_owner = None;
    for (table, bytes) in batches(&buffer::pieces(&accepted.part.changes.0)?) {
        // A table that is not here was dropped since.
        let Some(known) = registry()?.replicated(table) else { continue };
        let owner = owner_of(known.rel);
        last_owner = Some(owner);
        let _acting = ActingAs::user(owner);
        apply_own(table, &bytes)?;
        transaction::next_command();
    }
    // Deferred constraints evaluate users' code, too.
    let _acting = last_owner.map(ActingAs::user);
    check_deferred();
    Ok(())
}

fn waits_for_schema(why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the log waits for a change of the schema",
    )
    .hint("The log continues when this node has applied the schema change.")
    .detail(why)
}

fn settle(transaction: TransactionName, by: NodeId, is_committed: bool) -> Result<(), Report> {
    if is_committed {
        wait::check_followers_flushed()?;
    }
    propose(RowLogCommand::Settle { transaction, by, is_committed })
}

fn propose(command: RowLogCommand) -> Result<(), Report> {
    let request = Request::Propose(MetadataCommand::RowLog(command));
    catching_errors(|| log_client::ask(&request)).map(drop)
}
