//! The worker that receives the changes of one node and applies them to the replicas.

use std::ffi::CString;
use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::rebalance::{Cutter, Malformed, messages};
use pg::transaction::{catching_errors, in_transaction};
use pg::{Report, query};
use pgrx::prelude::*;

use super::applier::Applier;
use super::decisions;
use super::journal::{self, Journal};
use super::local::{self, Held};
use super::progress::{self, Progress};
use super::publisher::{name_of, open_for_decisions, sent_by};
use super::stream::{Message, Stream};
use crate::catalog::{ActingAs, Member, queries, registry};
use crate::jobs::is_transient;
use crate::node::identity::my_identity;
use crate::node::log_client::confirmed_metadata;
use crate::node::origin::timeline;
use crate::node::worker;
use crate::schema_change;
use crate::timeouts::{
    JOURNAL_TRIM_INTERVAL, REPLICA_APPLY_DELAY, REPLICA_APPLY_TIME_SLICE,
    REPLICA_WORKER_CHECK_INTERVAL, REPLICA_WORKER_IDLE_TIMEOUT, REPLICA_WORKER_RETRY_INTERVAL,
};
use crate::txn::gate;

/// The worker's `backend_type` in `pg_stat_activity`.
pub const TYPE: &str = "shardman replica worker";

/// Describes the worker for the replicas of a node.
pub fn describe(source: NodeId) -> worker::Launch {
    let name = format!("shardman replicas of node {source}");
    worker::Launch { name, kind: TYPE, main: "shardman_replica_main", argument: source.to_string() }
}

/// Ends the worker of a node, which is started again after a moment.
pub fn end(source: NodeId) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE backend_type = $1 AND application_name = $2",
        &[TYPE.into(), name_for(source).into()],
    )
}

/// Whether the worker of a node waits for a lock that this session has.
pub fn waits_for_this_session(source: NodeId) -> Result<bool, Report> {
    let waits = queries::look_up_pinned::<bool>(
        "SELECT pg_backend_pid() = ANY (pg_blocking_pids(pid)) FROM pg_stat_activity
         WHERE backend_type = $1 AND application_name = $2",
        &[TYPE.into(), name_for(source).into()],
    )?;
    Ok(waits == Some(true))
}

/// The worker's `application_name` in `pg_stat_activity`.
fn name_for(source: NodeId) -> String {
    format!("replicas of node {source}")
}

pg::worker_main!(shardman_replica_main, worker::run_dynamic(maintain_replicas));

#[allow(unsafe_code)]
fn maintain_replicas(argument: &str) {
    // Cluster-wide snapshots need not hold up these commits, which repeat those of another node.
    gate::exempt_process();
    // The journal has everything that a crash would lose.
    worker::fix_setting(("synchronous_commit", "off"));
    let Ok(source) = argument.parse().map(NodeId) else { return };
    let name = CString::new(name_for(source)).unwrap_or_default();
    // SAFETY: `name` is a C string, which the function copies.
    unsafe { pg_sys::pgstat_report_appname(name.as_ptr()) };
    local::watch();
    let mut last_error = worker::LastError::default();
    loop {
        worker::reread_settings();
        let received = catching_errors(|| {
            let received = receive(source);
            if let Err(report) = &received
                && journal::is_loss(report)
            {
                abandon_replicas(source, report)?;
            }
            received
        });
        match last_error.note(&format!("could not keep replicas of node {source}"), received) {
            Some(()) => return,
            None => worker::idle(REPLICA_WORKER_RETRY_INTERVAL),
        }
    }
}

/// Drops the replicas of a node's partitions after an error that leaves them incomplete.
fn abandon_replicas(source: NodeId, reason: &Report) -> Result<(), Report> {
    let Report { message, detail, .. } = reason;
    let detail = detail.as_deref().map(|detail| format!(". {detail}")).unwrap_or_default();
    warning!("shardman: replicas of node {source} are rebuilt: {message}{detail}");
    in_transaction(|| local::unregister_all_of(source))?;
    // The launcher removes the journal next, and a crash must not bring the replicas back without it.
    flush_commits();
    Ok(())
}

/// Flushes this worker's commits, which are asynchronous.
#[allow(unsafe_code)]
fn flush_commits() {
    // SAFETY: `XactLastCommitEnd` is the end of a record that this process has inserted, or 0.
    unsafe { pg_sys::XLogFlush(pg_sys::XactLastCommitEnd) };
}

/// Receives and applies the changes of `source` until none are needed any more, or an error occurs.
fn receive(source: NodeId) -> Result<(), Report> {
    let Some((member, name)) = in_transaction(|| find_stream(source))? else { return Ok(()) };
    if in_transaction(|| lacks_decisions(source))? {
        copy_decisions(&member, &name)?;
    }
    let sent = in_transaction(|| sent_by(&member, &name))?;
    let mut journal = Journal::open(source)?;
    let is_journal_lost = journal.is_new() && in_transaction(|| local::has_applied(source))?;
    let is_ahead = in_transaction(|| local::has_returned_from_failover(source))?;
    let Some(sent) = sent.filter(|_| !is_journal_lost && !is_ahead) else {
        in_transaction(check_no_promotion_is_due)?;
        warning!("shardman: replicas of node {source} have missed changes and are rebuilt");
        return in_transaction(|| local::unregister_all_of(source));
    };
    in_transaction(|| {
        local::broken(source, &sent.leaves)?.iter().try_for_each(|held| {
            check_no_promotion_is_due()?;
            local::drop_held(held)
        })
    })?;
    let mut applier = in_transaction(|| Applier::begin(source, &journal))?;
    let received = journal.received();
    let mut receiver = Receiver {
        stream: in_transaction(|| Stream::open(&member, &name, &sent.plugin, received))?,
        cutter: Cutter::default(),
        is_idle: false,
        progress: progress::begin(source),
    };
    receiver.record_received(&journal);
    receiver.record_applied(&applier);
    // Since when there is something to be applied.
    let mut idle = None;
    let (mut last_check, mut forgotten, mut wanted) =
        (Instant::now(), Instant::now(), Instant::now());
    loop {
        worker::reread_settings();
        receiver.take(&mut journal)?;
        let rest = match applier.has_work(&journal) {
            true if receiver.progress.is_some_and(Progress::is_awaited) => Duration::ZERO,
            true => {
                REPLICA_APPLY_DELAY.saturating_sub(idle.get_or_insert_with(Instant::now).elapsed())
            }
            false => REPLICA_WORKER_CHECK_INTERVAL,
        };
        if rest.is_zero() {
            match apply(source, &mut applier, &mut journal, &mut receiver) {
                Err(report) if report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE => {
                    applier = in_transaction(|| Applier::begin(source, &journal))?;
                    receiver.record_applied(&applier);
                    idle = None;
                }
                applied => {
                    applied?;
                    idle = idle.filter(|_| applier.has_work(&journal));
                }
            }
        } else if std::mem::take(&mut receiver.is_idle) {
            receiver.stream.wait(rest);
        }
        if forgotten.elapsed() >= JOURNAL_TRIM_INTERVAL {
            forgotten = Instant::now();
            // Changes leave the journal only when the commits that applied them are on disk.
            flush_commits();
            journal.forget_before(applier.done())?;
        }
        if last_check.elapsed() >= REPLICA_WORKER_CHECK_INTERVAL {
            last_check = Instant::now();
            if in_transaction(|| lacks_decisions(source))? {
                // The next worker copies them.
                return Ok(());
            }
            match in_transaction(|| Ok((find_stream(source)?, is_active(source)?)))? {
                // The new address may ask for encryption.
                (Some((now, _)), _) if now.connstr != member.connstr => {
                    let code = PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE;
                    return Err(Report::new(code, "the address of the node has changed")
                        .hint("No action is needed: the worker connects to the new address."));
                }
                (Some(_), _) => wanted = Instant::now(),
                (None, true) if wanted.elapsed() < REPLICA_WORKER_IDLE_TIMEOUT => {}
                _ => return Ok(()),
            }
        }
    }
}

/// Fails while the DDL queue has yet to run a change of this node again. That may be the promotion of a replica which seems
/// useless, because its source has dropped the partition already.
fn check_no_promotion_is_due() -> Result<(), Report> {
    let me = my_identity()?.node_id;
    if !confirmed_metadata()?.ddl().has_committed_after(schema_change::done_here()?, me) {
        return Ok(());
    }
    let code = PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE;
    Err(Report::new(code, "this node has yet to apply a schema change that may promote a replica")
        .hint("No action is needed: the worker tries again."))
}

/// Whether this node is to follow `source` for its decisions alone, and has no copy of them yet.
fn lacks_decisions(source: NodeId) -> Result<bool, Report> {
    Ok(decisions::wanted()?.contains(&source)
        && !local::sources_of_replicas()?.contains(&source)
        && !decisions::copied()?.contains(&source))
}

/// Begins to follow a node without partitions, with an empty journal and the decisions that it has by now.
fn copy_decisions(source: &Member, name: &str) -> Result<(), Report> {
    in_transaction(|| {
        decisions::delete_released(source.id)?;
        local::reset_position(source.id)
    })?;
    flush_commits();
    journal::remove(source.id)?;
    let decisions = open_for_decisions(source, name)?;
    in_transaction(|| decisions::store(source.id, &decisions))?;
    // The source counts on the copy as soon as the stream has caught up.
    flush_commits();
    Ok(())
}

/// The source and the name of its stream; `None` if it is not active or is not followed.
fn find_stream(source: NodeId) -> Result<Option<(Member, String)>, Report> {
    if !local::sources()?.contains(&source) {
        return Ok(None);
    }
    let me = my_identity()?.node_id;
    let member = registry()?.member(source).filter(|member| member.is_active).cloned();
    Ok(member.map(|member| (member, name_of(me, timeline()))))
}

fn is_active(source: NodeId) -> Result<bool, Report> {
    Ok(registry()?.member(source).is_some_and(|member| member.is_active))
}

fn apply(
    source: NodeId,
    applier: &mut Applier,
    journal: &mut Journal,
    receiver: &mut Receiver,
) -> Result<(), Report> {
    let begun = Instant::now();
    let mut taken = Instant::now();
    let done = in_transaction(|| {
        applier.apply(journal, || begun.elapsed() > REPLICA_APPLY_TIME_SLICE, &mut |journal| {
            if taken.elapsed() > REPLICA_APPLY_TIME_SLICE {
                taken = Instant::now();
                receiver.take(journal)?;
            }
            Ok(())
        })
    });
    if done.is_ok() {
        receiver.record_applied(applier);
    }
    if let Err(report) = &done
        && !is_transient(report)
        && report.code != PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE
        // The main function gives the replicas up for those.
        && !journal::is_loss(report)
    {
        if let Some(held @ Held { group, partition, .. }) = applier.failed_replica() {
            // One table's function or constraint must not cost the other tables their replicas.
            warning!(
                "shardman: the replica of partition {partition} of colocation group {group} is rebuilt: {}",
                report.message
            );
            in_transaction(|| local::drop_held(&held))?;
            *applier = in_transaction(|| Applier::begin(source, journal))?;
            return Ok(());
        }
        abandon_replicas(source, report)?;
    }
    done
}

struct Receiver {
    stream: Stream,
    cutter: Cutter,
    /// Whether the last read of the stream found no message.
    is_idle: bool,
    /// The shared progress, for backends that read the replicas.
    progress: Option<&'static Progress>,
}

impl Receiver {
    fn record_received(&self, journal: &Journal) {
        if let Some(progress) = self.progress {
            progress.record_received(journal.complete());
        }
    }

    fn record_applied(&self, applier: &Applier) {
        if let Some(progress) = self.progress {
            progress.record_prepared(applier.has_prepared_part());
            progress.record_applied(applier.next(), applier.last_transaction());
        }
    }

    /// Flushes the available changes to the journal, and confirms them to the source.
    fn take(&mut self, journal: &mut Journal) -> Result<(), Report> {
        const BATCH_BYTES: usize = 8 * 1024 * 1024;
        let (mut pieces, mut size, mut reached) = (Vec::new(), 0, None);
        let received = journal.received();
        while size < BATCH_BYTES {
            let mut cut = |message: Result<&[u8], Malformed>| {
                let piece = message.and_then(|message| self.cutter.take(message))?;
                // After a reconnection the source may resend the end of a unit that was received before.
                let piece = piece.filter(|it| it.end.is_none_or(|end| end > received));
                size += piece.as_ref().map_or(0, |it| it.bytes.len());
                pieces.extend(piece);
                Ok(())
            };
            match self.stream.receive()? {
                Message::Change(change) => cut(Ok(change)).map_err(unreadable)?,
                Message::Changes(all) => messages(all).try_for_each(cut).map_err(unreadable)?,
                Message::Reached(until) => reached = Some(until),
                Message::None => {
                    self.is_idle = true;
                    break;
                }
            }
        }
        let is_more = !pieces.is_empty();
        if is_more {
            journal.append(pieces)?;
            self.record_received(journal);
        }
        // The source closes a stream whose receiver is silent for long.
        if is_more || reached.is_some() {
            let reached = reached.filter(|_| !self.cutter.is_open()).unwrap_or_default();
            self.stream.confirm(journal.received().max(reached));
        }
        Ok(())
    }
}

fn unreadable(error: Malformed) -> Report {
    let code = PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION;
    Report::new(code, "could not read a change").detail(error.to_string())
}
