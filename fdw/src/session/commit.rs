//! The end of a distributed transaction.
//!
//! The order of steps is in [`cluster::commit`], and the steps are in `coordinator`. At PRE_COMMIT the participants are
//! sorted by what they have done. Those that only returned rows are not waited for: the outcome of their COMMIT changes
//! nothing here, nor does their loss, and the next request to that session queues up behind it. At ABORT requests are
//! cancelled, transactions rolled back, and sessions that do not answer discarded.

use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::commit::{self, Ending, Transaction};
use cluster::protocol::block_on;
use pg::error::ErrorFields;
use pg::{Error, SqlState, emit, transaction};
use pgrx::pg_sys;

use super::coordinator::{ThisBackend, is_lost_reader, sql_of};
use super::exchange::collect_until;
use super::properties::{OutputStyle, user_still_exists};
use super::registry::participants;
use super::slot::Slot;
use super::subtransaction::quiesce;
use crate::cluster_map::{self, Ended};

/// The timeout of a ROLLBACK, after which the connection is discarded.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A row chunk that is on its way gets this long before it is cancelled.
const ABORT_GRACE: Duration = Duration::from_millis(50);

/// Commits or prepares the remote transactions at PRE_COMMIT. May raise.
pub fn before_commit() -> Result<(), Error> {
    let is_serializable = transaction::isolation() == pg_sys::XACT_SERIALIZABLE;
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
        } else if !is_serializable && session.may_commit_late() {
            drop(session);
            lockers.push(slot);
        } else {
            drop(session);
            readers.push(slot);
        }
    }
    let has_written_here = transaction::xid_if_any() != pg_sys::InvalidTransactionId;
    let transaction = Transaction { writers, lockers, readers, has_written_here, is_serializable };
    let mut backend = ThisBackend::default();
    block_on(commit::before_commit(&mut backend, transaction))?;
    if backend.has_prepared {
        pg::failpoint::reach("commit-prepared");
    }
    Ok(())
}

/// Deferred triggers on a node must not run as the user of its last request, which may have come from any SECURITY
/// DEFINER function. They get the committing user with its current settings. If the node has not worked for that user,
/// and so may not know it, or if it is a superuser, they get an ordinary role that it has worked for.
#[allow(unsafe_code)]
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
    let mut open = Vec::new();
    for slot in participants() {
        let ending = slot.lease()?.ending.clone();
        open.push((slot, ending));
    }
    if open.iter().any(|(_, ending)| matches!(ending, Ending::Prepared(_))) {
        cluster_map::note_end(Ended::TwoPhase);
    }
    block_on(commit::after_commit(&mut ThisBackend::default(), open))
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
        let ending = session.ending.clone();
        let (first, last) = ending.rollback();
        if let Some(request) = first {
            session.simple_detached(&sql_of(request)).ok();
        }
        let sql = sql_of(last);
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
