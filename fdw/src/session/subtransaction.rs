//! Mirrors local subtransactions as savepoints in the remote transactions.

use std::rc::Rc;
use std::time::{Duration, Instant};

use pg::{Error, transaction};

use super::exchange::collect_until;
use super::registry::participants;
use super::slot::Slot;
use crate::transport::{Interrupts, Ticket, cancel_until};

/// How long a session that may only be sending rows gets to finish.
const GRACE: Duration = Duration::from_millis(200);
/// How long a cancel waits for requests from before its savepoint, such as that of an open cursor for its next rows.
const OUTER_GRACE: Duration = Duration::from_secs(3);
/// How long a cancelled or rolled-back session may take to answer.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Before a local subtransaction is merged into its parent: RELEASE goes with
/// the next request, or with COMMIT, and fails there if it fails.
pub fn before_release() -> Result<(), Error> {
    let level = transaction::nest_level();
    for slot in participants() {
        let mut session = slot.lease()?;
        if session.depth >= level {
            session.check_usable()?;
            session.queue_command(&format!("RELEASE SAVEPOINT s{level}"))?;
            session.depth = level - 1;
        }
    }
    Ok(())
}

/// After a local subtransaction was rolled back. A session that cannot follow
/// is given up, which fails the whole transaction at its next use or commit.
pub fn after_abort() -> Result<(), Error> {
    let level = transaction::nest_level();
    let mut sent = Vec::new();
    let cancel_at = Instant::now() + GRACE;
    for slot in participants() {
        let savepoint = {
            let session = slot.lease()?;
            if session.depth < level {
                continue;
            }
            session.savepoint(level)
        };
        quiesce(&slot, cancel_at, savepoint)?;
        let mut session = slot.lease()?;
        session.depth = level - 1;
        session.forwarded = None;
        let aborted = transaction::subtransaction_id();
        session.users.retain(|(_, since, _)| *since < aborted);
        session.snapshots.forget();
        // Failures of commands inside the savepoint are undone with it.
        session.connection.take_detached_failure();
        if session.connection.lost().is_some() {
            continue;
        }
        let sql = format!("ROLLBACK TO SAVEPOINT s{level}; RELEASE SAVEPOINT s{level}");
        let ticket = session.simple(&sql)?;
        drop(session);
        sent.push((slot, ticket, sql));
    }
    let deadline = Instant::now() + ROLLBACK_TIMEOUT;
    for (slot, ticket, sql) in sent {
        if let Err(e @ Error::Remote { .. }) = collect_until(&slot, ticket, &sql, deadline) {
            let reason = "its savepoint could not be rolled back";
            slot.lease()?.connection.give_up(reason);
            return Err(e);
        }
        // A transaction that had failed before has neither released the last savepoint of this name nor set the new
        // one. It has then gone back to the old one, and lost work that counts here.
        let mut session = slot.lease()?;
        if session.savepoint(level).is_some_and(|it| !session.connection.has_savepoint_since(it)) {
            session.connection.give_up("its transaction had failed before the savepoint");
        }
    }
    Ok(())
}

/// Waits, ignoring interrupts, until a session has no pending reply. Its request is cancelled at `cancel_at`, or at
/// once if a wait for it was interrupted. A session that still does not answer is given up. Requests before `outer`
/// should not be cancelled, since that fails the whole transaction: they get [`ROLLBACK_TIMEOUT`], or [`OUTER_GRACE`]
/// after an interrupt, and the grace period restarts after them.
pub fn quiesce(slot: &Rc<Slot>, cancel_at: Instant, outer: Option<Ticket>) -> Result<(), Error> {
    let mut session = slot.lease()?;
    if !session.connection.is_busy() || session.connection.lost().is_some() {
        return Ok(());
    }
    let interrupted = std::mem::take(&mut session.interrupted);
    let deadline =
        if interrupted { cancel_at + OUTER_GRACE } else { Instant::now() + ROLLBACK_TIMEOUT };
    let mut cancel_at = if interrupted { Instant::now() } else { cancel_at };
    let connection = &mut session.connection;
    if let Some(outer) = outer
        && (!interrupted || connection.is_busy_before(outer))
    {
        // Its failure shows in the next wait.
        let _ = connection.wait_for_all_before(outer, Some(deadline), Interrupts::Ignore);
        cancel_at = cancel_at.max(Instant::now() + GRACE);
    }
    if connection.wait_idle(Some(cancel_at), Interrupts::Ignore).is_ok() {
        return Ok(());
    }
    let key = connection.cancel_key();
    let wait = |until| connection.wait_idle(Some(until), Interrupts::Ignore);
    if cancel_until(&key, Instant::now() + ROLLBACK_TIMEOUT, wait).is_err() {
        connection.give_up("it did not answer a cancel request in time");
    }
    Ok(())
}
