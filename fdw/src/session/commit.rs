//! The end of a distributed transaction.
//!
//! PRE_COMMIT: readers commit. Those that only returned rows are not waited for: the outcome of their COMMIT changes
//! nothing here, nor does their loss, and the next request to that session queues up behind it. A single writer without
//! local writes commits in one phase; otherwise all writers PREPARE in parallel. The local commit record decides.
//! COMMIT: the second phase runs with a timeout, and failures are only warnings. Nodes where rows were locked and
//! nothing was written commit now, so that the locks outlast what they protect. ABORT: requests are cancelled,
//! transactions rolled back, and sessions that do not answer discarded.
#![allow(unsafe_code)]

use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::txn::SECOND_PHASE_TIMEOUT;
use pg::error::ErrorFields;
use pg::strings::quote_literal;
use pg::{Error, Report, SqlState, emit, transaction};
use pgrx::{PgSqlErrorCode, pg_sys};

use super::Target;
use super::exchange::{collect, collect_until};
use super::late_cancel::{LateCancel, hold_off_cancel};
use super::properties::{OutputStyle, user_still_exists};
use super::registry::participants;
use super::session::{Ending, Session};
use super::slot::Slot;
use super::subtransaction::quiesce;
use crate::cluster_map::{self, Ended, PreparedParticipant};

/// The timeout of a one-phase COMMIT, after which its outcome is unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a ROLLBACK, after which the connection is discarded.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A row chunk that is on its way gets this long before it is cancelled.
const ABORT_GRACE: Duration = Duration::from_millis(50);

/// Commits or prepares the remote transactions at PRE_COMMIT. May raise.
pub fn before_commit() -> Result<(), Error> {
    let isolation = transaction::isolation();
    let (mut writers, mut lockers, mut readers) = (Vec::new(), Vec::new(), Vec::new());
    for slot in participants() {
        let mut session = slot.lease()?;
        if is_lost_reader(&session) {
            session.discard();
            continue;
        }
        session.check_usable()?;
        if session.wrote {
            drop(session);
            update_user(&slot)?;
            update_durability(&slot)?;
            writers.push(slot);
            continue;
        }
        if session.connection.is_busy() {
            // The answer to a command that nobody waits for may have come.
            session.connection.receive();
        }
        if session.is_single && session.connection.is_busy() {
            // The pending rows are no longer wanted.
            drop(session);
            quiesce(&slot, Instant::now() + ABORT_GRACE, None)?;
            slot.lease()?.forget_failed_transaction();
            continue;
        }
        if session.may_commit_without_waiting() {
            session.commit_without_waiting()?;
        } else if isolation != pg_sys::XACT_SERIALIZABLE && session.may_commit_late() {
            drop(session);
            lockers.push(slot);
        } else {
            drop(session);
            readers.push(slot);
        }
    }
    let wrote_here = transaction::xid_if_any() != pg_sys::InvalidTransactionId;
    if writers.is_empty() && !wrote_here {
        readers.append(&mut lockers);
    }
    for slot in lockers {
        check_still_locks(&slot)?;
        slot.lease()?.ending = Ending::Late;
    }
    let reader_commits = send_to_all(&readers, |_| "COMMIT".to_string())?;
    if isolation == pg_sys::XACT_SERIALIZABLE {
        // A reader's COMMIT may still fail there, and nothing is decided yet.
        finish_readers(reader_commits)?;
        commit_or_prepare(&writers, wrote_here)
    } else if let ([only], false) = (&writers[..], wrote_here) {
        commit_in_one_phase(only)?;
        // It is committed: from here on nothing may fail, nor be cancelled.
        await_readers_after_commit(reader_commits)
    } else {
        let ended = commit_or_prepare(&writers, wrote_here);
        ended.and(finish_readers(reader_commits))
    }
}

/// Whether a session is lost that the transaction no longer needs.
fn is_lost_reader(session: &Session) -> bool {
    session.has_only_read() && session.connection.lost().is_some()
}

/// Fails if this transaction's locks on a node are gone: its session was ended, a request has failed whose rows were no
/// longer wanted, or the node may have failed over. The connection of a frozen node shows nothing of that.
fn check_still_locks(slot: &Rc<Slot>) -> Result<(), Error> {
    if let (Target::Node(node), Some(map)) = (slot.target, cluster_map::map()) {
        map.hold_off_promotion(node);
    }
    let mut session = slot.lease()?;
    session.give_up_after_outage();
    session.connection.check_alive();
    session.check_usable()?;
    if session.connection.is_busy() || session.connection.abort_reason().is_some() {
        let ticket = session.simple("SELECT")?;
        drop(session);
        collect(slot, ticket, "SELECT")?;
    }
    Ok(())
}

/// Deferred triggers on a node must not run as the user of its last request, which may have come from any SECURITY
/// DEFINER function. They get the committing user with its current settings. If the node has not worked for that user,
/// and so may not know it, or if it is a superuser, they get an ordinary role that it has worked for.
fn update_user(slot: &Rc<Slot>) -> Result<(), Error> {
    let current = pg::session::user_id();
    // SAFETY: the lookup takes any OID.
    let is_ordinary = |user| !unsafe { pg_sys::superuser_arg(user) };
    let users = std::mem::take(&mut slot.lease()?.users);
    let chosen = users
        .into_iter()
        .filter(|(user, _, properties)| *user == current || user_still_exists(properties, *user))
        .max_by_key(|(user, ..)| (is_ordinary(*user), *user == current));
    let Some((user, _, mut properties)) = chosen else { return Ok(()) };
    if user == current {
        // Triggers get the session's output styles with either `OutputStyle`.
        properties = slot.properties(OutputStyle::Exact)?;
        if slot.lease()?.forwarded.as_ref() != Some(&properties) {
            properties = slot.properties(OutputStyle::Session)?;
        }
    }
    slot.lease()?.forward_properties(&properties)
}

/// PostgreSQL goes by the `synchronous_commit` that is in force at the commit, which may have changed since a node's
/// last request. Its settings are sent again only if this one is, or was, among them.
fn update_durability(slot: &Rc<Slot>) -> Result<(), Error> {
    let names_it = |properties: &Rc<str>| properties.contains("'synchronous_commit'");
    let was_set = slot.lease()?.forwarded.as_ref().is_none_or(names_it);
    if was_set || names_it(&slot.properties(OutputStyle::Session)?) {
        slot.enter()?;
    }
    Ok(())
}

fn commit_or_prepare(writers: &[Rc<Slot>], wrote_here: bool) -> Result<(), Error> {
    match writers {
        [] => Ok(()),
        [only] if !wrote_here => commit_in_one_phase(only),
        _ => prepare(writers),
    }
}

type Sent = Vec<(Rc<Slot>, u64, String)>;

fn send_to_all(slots: &[Rc<Slot>], sql: impl Fn(usize) -> String) -> Result<Sent, Error> {
    let mut sent = Vec::with_capacity(slots.len());
    for (i, slot) in slots.iter().enumerate() {
        let sql = sql(i);
        let ticket = slot.lease()?.simple(&sql)?;
        sent.push((slot.clone(), ticket, sql));
    }
    Ok(sent)
}

fn finish_readers(sent: Sent) -> Result<(), Error> {
    for (slot, ticket, sql) in sent {
        let outcome = collect(&slot, ticket, sql.as_str());
        let mut session = slot.lease()?;
        if is_lost_reader(&session) {
            session.discard();
            continue;
        }
        if outcome?.tag.as_deref() != Some("COMMIT") {
            return Err(not_ended(&session.name, &sql));
        }
        session.forget_transaction();
    }
    Ok(())
}

/// Waits for the COMMIT of readers, ignoring interrupts. A failure is a warning, and the session is discarded.
fn await_readers_after_commit(sent: Sent) -> Result<(), Error> {
    let deadline = Instant::now() + SECOND_PHASE_TIMEOUT;
    for (slot, ticket, sql) in sent {
        let outcome = collect_until(&slot, ticket, &sql, deadline);
        let mut session = slot.lease()?;
        if is_lost_reader(&session) {
            session.discard();
            continue;
        }
        session.forget_failed_transaction();
        if let Err(error) = outcome {
            session.discard();
            emit(&ErrorFields::from(error).as_warning());
        }
    }
    Ok(())
}

fn commit_in_one_phase(slot: &Rc<Slot>) -> Result<(), Error> {
    let sql = "COMMIT";
    let ticket = slot.lease()?.simple(sql)?;
    hold_off_cancel(LateCancel::Keep);
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    let reply = collect_until(slot, ticket, sql, deadline).map_err(|e| match e {
        Error::ConnectionLost { node, reason } => Error::OutcomeUnknown { node, reason },
        other => other,
    })?;
    let mut session = slot.lease()?;
    if reply.tag.as_deref() != Some("COMMIT") {
        return Err(not_ended(&session.name, sql));
    }
    cluster_map::note_end(Ended::OnePhase);
    session.forget_transaction();
    Ok(())
}

fn prepare(writers: &[Rc<Slot>]) -> Result<(), Error> {
    // SAFETY: assigns an xid if there is none, which PRE_COMMIT allows.
    let xid = unsafe { pg_sys::GetTopFullTransactionId() }.value;
    let mut nodes = Vec::with_capacity(writers.len());
    for slot in writers {
        nodes.push(slot.lease()?.node);
    }
    let gid = |n: usize| match cluster_map::map() {
        Some(map) => map.gid(xid, n as u32, &nodes),
        None => Ok(format!("sc_0_{xid}_{n}_{}", pg::session::process_id())),
    };
    let mut prepared = Vec::with_capacity(writers.len());
    for (n, slot) in writers.iter().enumerate() {
        let session = slot.lease()?;
        let name = session.name.to_string();
        prepared.push(PreparedParticipant { node: session.node, name, gid: gid(n)? });
    }
    if let Some(map) = cluster_map::map() {
        map.record_decision(&prepared)?;
    }
    // SAFETY: sets a flag. The decision must be durable before the participants commit, also with synchronous_commit =
    // off.
    unsafe { pg_sys::ForceSyncCommit() };
    let command = |n: usize| format!("PREPARE TRANSACTION {}", quote_literal(&prepared[n].gid));
    let mut sent = Vec::with_capacity(writers.len());
    for (n, slot) in writers.iter().enumerate() {
        let sql = command(n);
        let mut session = slot.lease()?;
        session.ending = Ending::PrepareSent(prepared[n].gid.clone());
        let ticket = session.simple(&sql)?;
        sent.push((ticket, sql));
    }
    for ((slot, (ticket, sql)), participant) in writers.iter().zip(sent).zip(&prepared) {
        let outcome = collect(slot, ticket, sql.as_str());
        let mut session = slot.lease()?;
        match outcome {
            Ok(reply) if reply.tag.as_deref() == Some("PREPARE TRANSACTION") => {
                session.ending = Ending::Prepared(participant.gid.clone());
            }
            // The transaction on the remote server has been rolled back.
            Ok(_) => {
                session.ending = Ending::None;
                return Err(not_ended(&session.name, &sql));
            }
            Err(e @ Error::Remote { .. }) => {
                session.ending = Ending::None;
                return Err(e);
            }
            Err(e) => return Err(e),
        }
    }
    pg::failpoint::reach("commit-prepared");
    Ok(())
}

fn not_ended(node: &str, sql: &str) -> Error {
    let command = sql.split_whitespace().next().unwrap_or(sql);
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_ROLLBACK,
        format!("the transaction on node \"{node}\" was rolled back at {command}"),
    )
    .detail("An earlier statement of the transaction had failed on that node.")
    .into()
}

/// Leaves the prepared transactions on other nodes to recovery: nothing is sent to them at COMMIT.
pub fn leave_prepared() {
    for slot in participants() {
        if let Ok(Some(mut session)) = slot.try_lease() {
            session.ending = Ending::None;
        }
    }
}

/// Runs the second phase after the local commit. Must not raise.
pub fn after_commit() -> Result<(), Error> {
    let deadline = Instant::now() + SECOND_PHASE_TIMEOUT;
    let mut sent = Vec::new();
    let mut left = Vec::new();
    let mut late = Vec::new();
    for slot in participants() {
        let mut session = slot.lease()?;
        if session.ending == Ending::Late {
            match session.simple("COMMIT") {
                Ok(ticket) => late.push((slot.clone(), ticket)),
                Err(_) => session.discard(),
            }
            continue;
        }
        let Ending::Prepared(gid) = session.ending.clone() else {
            // Begun after PRE_COMMIT: too late to take part.
            session.discard();
            continue;
        };
        pg::failpoint::reach("commit-decided");
        let sql = format!("COMMIT PREPARED {}", quote_literal(&gid));
        match session.simple(&sql) {
            Ok(ticket) => {
                drop(session);
                sent.push((slot, ticket, sql, gid));
            }
            Err(e) => {
                session.forget_failed_transaction();
                left.push((session.name.clone(), session.node, gid, e));
            }
        }
    }
    if !sent.is_empty() {
        cluster_map::note_end(Ended::TwoPhase);
    }
    for (slot, ticket, sql, gid) in sent {
        let outcome = collect_until(&slot, ticket, &sql, deadline);
        let mut session = slot.lease()?;
        session.forget_transaction();
        match outcome {
            Ok(_) => {}
            // Recovery was faster.
            Err(Error::Remote { error, .. }) if is_finished_by_others(error.sqlstate) => {}
            Err(e) => left.push((session.name.clone(), session.node, gid, e)),
        }
        if session.connection.lost().is_some() {
            session.discard();
        }
    }
    for (slot, ticket) in late {
        // Nothing was written there; if the session is lost, so are its locks.
        let is_over = collect_until(&slot, ticket, "COMMIT", deadline).is_ok();
        let mut session = slot.lease()?;
        session.forget_failed_transaction();
        if !is_over {
            session.discard();
        }
    }
    // The client is answered once its writes are visible everywhere, or once readers know that they are in doubt.
    let is_recovered = left.iter().any(|(_, node, ..)| node.is_some())
        && cluster_map::map().is_some_and(|map| map.leave_to_recovery(deadline));
    for (name, node, gid, e) in left {
        if node.is_none() || !is_recovered {
            left_in_doubt(&name, &gid, e);
        }
    }
    Ok(())
}

/// Whether an error means that recovery or the node's own queue has finished the transaction, or is doing so.
fn is_finished_by_others(answer: Option<SqlState>) -> bool {
    ["42704", "55000"].into_iter().any(|code| answer == SqlState::parse(code))
}

fn left_in_doubt(node: &str, gid: &str, error: Error) {
    let message =
        format!("transaction \"{gid}\" is committed but still prepared on node \"{node}\"");
    let mut report = ErrorFields::warning(SqlState::TRANSACTION_RESOLUTION_UNKNOWN, message)
        .with_hint("Recovery finishes it; until then its rows stay locked and unseen there.");
    if let Error::ConnectionLost { reason, .. } = error {
        report = report.with_detail(reason);
    } else if let Error::Remote { error, .. } = error {
        report = report.with_detail(error.message);
    }
    emit(&report);
}

/// Rolls the remote transactions back at ABORT. Must not raise.
pub fn after_abort() -> Result<(), Error> {
    let mut sent = Vec::new();
    // All sessions share one grace period.
    let cancel_at = Instant::now() + ABORT_GRACE;
    let participants = participants();
    if !participants.is_empty() {
        cluster_map::note_end(Ended::Aborted);
    }
    let may_roll_back = cluster_map::map().is_none_or(|map| map.may_roll_back_prepared());
    for slot in participants {
        quiesce(&slot, cancel_at, None)?;
        let mut session = slot.lease()?;
        session.connection.take_detached_failure();
        if session.is_single {
            session.forget_failed_transaction();
            continue;
        }
        if !may_roll_back && matches!(session.ending, Ending::Prepared(_)) {
            session.forget_failed_transaction();
            continue;
        }
        // A PREPARE whose answer was not waited for has been answered by now,
        // unless the session is lost.
        let sql = match session.ending.clone() {
            Ending::None | Ending::Late => "ROLLBACK".to_string(),
            Ending::Prepared(gid) => format!("ROLLBACK PREPARED {}", quote_literal(&gid)),
            // Prepared or rolled back: the first command is right for the one,
            // the second for the other, and the wrong one is harmless.
            Ending::PrepareSent(gid) => {
                session.simple_detached("ROLLBACK").ok();
                format!("ROLLBACK PREPARED {}", quote_literal(&gid))
            }
        };
        if let (Some(reason), Ending::PrepareSent(gid) | Ending::Prepared(gid)) =
            (session.connection.lost(), &session.ending)
        {
            let message = format!(
                "transaction \"{gid}\" may still be prepared on node \"{}\" and is to be rolled back",
                session.name
            );
            emit(
                &ErrorFields::warning(SqlState::TRANSACTION_RESOLUTION_UNKNOWN, message)
                    .with_detail(reason.to_string()),
            );
        }
        if session.connection.lost().is_some() {
            session.discard();
            continue;
        }
        match session.simple(&sql) {
            Ok(ticket) => {
                drop(session);
                sent.push((slot, ticket, sql));
            }
            Err(_) => session.discard(),
        }
    }
    let deadline = Instant::now() + ABORT_TIMEOUT;
    for (slot, ticket, sql) in sent {
        let outcome = collect_until(&slot, ticket, &sql, deadline);
        let mut session = slot.lease()?;
        session.connection.take_notices();
        session.forget_failed_transaction();
        // A failed ROLLBACK PREPARED of an unknown gid (42704) is as it should be.
        let unknown_gid = matches!(&outcome, Err(Error::Remote { error, .. })
            if error.sqlstate == SqlState::parse("42704"));
        if outcome.is_err() && !unknown_gid {
            session.discard();
        }
    }
    Ok(())
}
