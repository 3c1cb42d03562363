//! The steps of [`cluster::commit`] in this backend's remote sessions.

use std::rc::Rc;
use std::time::Instant;

use cluster::commit::{Coordinator, Ending, Request, Unfinished, Vote};
use cluster::txn::SECOND_PHASE_TIMEOUT;
use pg::error::ErrorFields;
use pg::interrupts::check_for_interrupts;
use pg::strings::quote_literal;
use pg::{Error, Report, SqlState, emit};
use pgrx::{PgSqlErrorCode, pg_sys};

use super::Target;
use super::exchange::{collect, collect_until, finish};
use super::late_cancel::{AtTermination, LateCancel, Unanswered, hold_off_cancel};
use super::session::Session;
use super::slot::Slot;
use crate::cluster_map::{self, Ended, PreparedParticipant};

/// This backend as the coordinator of its transaction, for one phase.
#[derive(Default)]
pub struct ThisBackend {
    /// When the second phase gives up. Its first wait sets it.
    deadline: Option<Instant>,
    /// Whether any participant was asked to prepare.
    pub has_prepared: bool,
}

/// A request whose answer is outstanding.
pub struct Sent {
    slot: Rc<Slot>,
    ticket: u64,
    sql: String,
}

impl ThisBackend {
    fn deadline(&mut self) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + SECOND_PHASE_TIMEOUT)
    }
}

impl Coordinator for ThisBackend {
    type Session = Rc<Slot>;
    type Sent = Sent;
    type Error = Error;

    fn set_ending(&mut self, slot: &Rc<Slot>, ending: Ending) -> Result<(), Error> {
        slot.lease()?.ending = ending;
        Ok(())
    }

    async fn send(&mut self, slot: &Rc<Slot>, request: Request<'_>) -> Result<Sent, Error> {
        let is_second_phase = matches!(request, Request::CommitPrepared(_));
        if is_second_phase {
            pg::failpoint::reach("commit-decided");
        }
        let (mut session, sql) = (slot.lease()?, sql_of(request));
        let sent = session.simple(&sql);
        if is_second_phase && sent.is_err() {
            session.forget_failed_transaction();
        }
        Ok(Sent { slot: slot.clone(), ticket: sent?, sql })
    }

    fn discard(&mut self, slot: &Rc<Slot>) -> Result<(), Error> {
        slot.lease()?.discard();
        Ok(())
    }

    async fn check_locks(&mut self, slot: &Rc<Slot>) -> Result<(), Error> {
        check_still_locks(slot)
    }

    async fn await_readers(&mut self, sent: Vec<Sent>, is_committed: bool) -> Result<(), Error> {
        if is_committed { await_readers_after_commit(sent) } else { finish_readers(sent) }
    }

    async fn commit_in_one_phase(&mut self, slot: &Rc<Slot>) -> Result<(), Error> {
        let Sent { ticket, sql, .. } = self.send(slot, Request::Commit).await?;
        // Deferred checks may wait there for any time, and the locks on other nodes have to outlast them.
        let unanswered = Unanswered(slot);
        let arrived = slot.await_end(ticket, AtTermination::Wait);
        std::mem::forget(unanswered);
        let (notices, name, outcome) = {
            let mut session = slot.lease()?;
            let (notices, name) = (session.connection.take_notices(), session.name.clone());
            let outcome = match arrived {
                Ok(()) => finish(&mut session, ticket, sql.as_str(), Ok(())),
                Err(reason) => Err(Error::OutcomeUnknown { node: name.to_string(), reason }),
            };
            (notices, name, outcome)
        };
        match outcome {
            // The user's cancel takes precedence over the error that it has caused.
            Err(Error::Remote { .. }) => check_for_interrupts(),
            _ => hold_off_cancel(LateCancel::Keep),
        }
        notices.into_iter().for_each(|notice| emit(&ErrorFields::notice(&name, notice)));
        let reply = outcome?;
        let mut session = slot.lease()?;
        if reply.tag.as_deref() != Some("COMMIT") {
            return Err(not_ended(&session.name, &sql));
        }
        cluster_map::note_end(Ended::OnePhase);
        session.forget_transaction();
        Ok(())
    }

    #[allow(unsafe_code)]
    async fn record_decision(&mut self, writers: &[Rc<Slot>]) -> Result<Vec<String>, Error> {
        // SAFETY: assigns an xid if there is none, which PRE_COMMIT allows.
        let xid = unsafe { pg_sys::GetTopFullTransactionId() }.value;
        let nodes = writers.iter().map(|slot| Ok(slot.lease()?.node));
        let nodes = nodes.collect::<Result<Vec<_>, Error>>()?;
        let gid = |n: usize| match cluster_map::map() {
            Some(map) => map.gid(xid, n as u32, &nodes),
            None => Ok(format!("sc_0_{xid}_{n}_{}", pg::session::process_id())),
        };
        let mut prepared = Vec::with_capacity(writers.len());
        for (n, slot) in writers.iter().enumerate() {
            let name = slot.lease()?.name.to_string();
            prepared.push(PreparedParticipant { node: nodes[n], name, gid: gid(n)? });
        }
        if let Some(map) = cluster_map::map() {
            map.record_decision(&prepared)?;
        }
        // SAFETY: sets a flag. The decision must be durable before the participants commit, also with
        // synchronous_commit = off.
        unsafe { pg_sys::ForceSyncCommit() };
        self.has_prepared = true;
        Ok(prepared.into_iter().map(|participant| participant.gid).collect())
    }

    async fn await_vote(&mut self, sent: Sent) -> Result<Vote<Error>, Error> {
        match collect(&sent.slot, sent.ticket, sent.sql.as_str()) {
            Ok(reply) if reply.tag.as_deref() == Some("PREPARE TRANSACTION") => Ok(Vote::Prepared),
            Ok(_) => Ok(Vote::RolledBack(not_ended(&sent.slot.lease()?.name, &sent.sql))),
            Err(error @ Error::Remote { .. }) => Ok(Vote::RolledBack(error)),
            Err(error) => Err(error),
        }
    }

    async fn await_end(&mut self, sent: Sent) -> Result<(), Error> {
        let outcome = collect_until(&sent.slot, sent.ticket, &sent.sql, self.deadline());
        let mut session = sent.slot.lease()?;
        let is_prepared = matches!(session.ending, Ending::Prepared(_));
        match is_prepared {
            true => session.forget_transaction(),
            false => session.forget_failed_transaction(),
        }
        match outcome {
            Ok(_) => {}
            Err(Error::Remote { error, .. })
                if is_prepared && is_finished_by_others(error.sqlstate) => {}
            Err(error) => return Err(error),
        }
        if session.connection.lost().is_some() {
            session.discard();
        }
        Ok(())
    }

    async fn leave_to_recovery(
        &mut self,
        parts: Vec<Unfinished<Rc<Slot>, Error>>,
    ) -> Result<(), Error> {
        let (mut left, mut last_heard) = (Vec::new(), None);
        for Unfinished { session: slot, gid, error } in parts {
            let session = slot.lease()?;
            last_heard = last_heard.max(Some(session.connection.last_heard()));
            left.push((session.name.clone(), session.node, gid, error));
            if session.connection.lost().is_some() {
                session.discard();
            }
        }
        // All votes have come before the second phase. That may have begun seconds later, if a commit or another
        // participant has waited for the lost node as a follower.
        let deadline = self.deadline();
        let prepared_by =
            last_heard.into_iter().fold(deadline - SECOND_PHASE_TIMEOUT, Instant::min);
        let is_recovered = left.iter().any(|(_, node, ..)| node.is_some())
            && cluster_map::map().is_some_and(|map| map.leave_to_recovery(prepared_by, deadline));
        for (name, node, gid, error) in left {
            if node.is_none() || !is_recovered {
                left_in_doubt(&name, &gid, error);
            }
        }
        Ok(())
    }
}

/// The text of a request.
pub fn sql_of(request: Request<'_>) -> String {
    match request {
        Request::Commit => "COMMIT".to_owned(),
        Request::Rollback => "ROLLBACK".to_owned(),
        Request::Prepare(gid) => format!("PREPARE TRANSACTION {}", quote_literal(gid)),
        Request::CommitPrepared(gid) => format!("COMMIT PREPARED {}", quote_literal(gid)),
        Request::RollbackPrepared(gid) => format!("ROLLBACK PREPARED {}", quote_literal(gid)),
    }
}

/// Whether a session is lost that the transaction no longer needs.
pub fn is_lost_reader(session: &Session) -> bool {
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

fn finish_readers(sent: Vec<Sent>) -> Result<(), Error> {
    for Sent { slot, ticket, sql } in sent {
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
fn await_readers_after_commit(sent: Vec<Sent>) -> Result<(), Error> {
    let deadline = Instant::now() + SECOND_PHASE_TIMEOUT;
    for Sent { slot, ticket, sql } in sent {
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

fn not_ended(node: &str, sql: &str) -> Error {
    let command = sql.split_whitespace().next().unwrap_or(sql);
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_ROLLBACK,
        format!("the transaction on node \"{node}\" was rolled back at {command}"),
    )
    .detail("An earlier statement of the transaction had failed on that node.")
    .into()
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
