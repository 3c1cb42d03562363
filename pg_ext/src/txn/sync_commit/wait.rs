//! Commits that must reach the standby before other nodes act on them.
//!
//! Other nodes must not learn that a distributed transaction is prepared or decided here before the standby has that
//! record: if promoted, it would abort what they have committed. A client's `synchronous_commit` can skip the wait only
//! for what concerns this node alone.

use std::cell::Cell;
use std::time::Duration;

use cluster::standby_sync::is_ours;
use pg::interrupts::is_termination_pending;
use pg::wait::{WaitEvent, wait_until};
use pg::{Report, compat, transaction, wal};
use pgrx::prelude::*;

use super::{catalog_locks, interrupts};
use crate::node::serving;
use crate::node::session_settings::set_local;
use crate::node::unconfirmed_commits::standby_names;
use crate::timeouts::{FOLLOWER_FLUSH_POLL_INTERVAL, FOLLOWER_FLUSH_TIMEOUT};

thread_local! {
    static WAITS: Cell<bool> = const { Cell::new(false) };
    static IS_UNSURE: Cell<bool> = const { Cell::new(false) };
}

const LOCAL_FLUSH: i32 = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_LOCAL_FLUSH as i32;
const REMOTE_FLUSH: i32 = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_FLUSH as i32;

/// Has the running transaction, or the prepared one that it ends, wait for the standby.
#[allow(unsafe_code)]
pub fn wait_for_standby() {
    WAITS.set(true);
    // SAFETY: only this process's main thread writes the state that is read.
    if unsafe { pg_sys::synchronous_commit } < REMOTE_FLUSH {
        set_local(c"synchronous_commit", c"on");
    }
}

/// Whether [`wait_for_standby`] was called in the running transaction.
pub(super) fn is_wait_required() -> bool {
    WAITS.get()
}

/// Has the running transaction commit without waiting for followers.
pub fn commit_locally() {
    set_local(c"synchronous_commit", c"local");
}

/// Whether commits may wait for followers that the supervisor manages. Where another tool manages standbys,
/// PostgreSQL's own rules hold. A backend learns of new names only with its client's next message.
pub(super) fn may_wait_for_followers() -> bool {
    match standby_names() {
        names if names.is_empty() => serving::has_standby(),
        names => is_ours(&names),
    }
}

/// Defers interrupts for COMMIT PREPARED, and limits waits for catalogue locks. Called before each utility statement.
///
/// # Safety
/// `statement` is a valid node.
#[allow(unsafe_code)]
pub unsafe fn before_utility(statement: *const pg_sys::Node) {
    use pg_sys::NodeTag::{
        T_ClusterStmt, T_LockStmt, T_ReindexStmt, T_TransactionStmt, T_VacuumStmt,
    };
    use pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED;
    // SAFETY: the caller passes a valid node, and the cast follows its tag.
    unsafe {
        match (*statement).type_ {
            // It commits and waits within the statement, where no transaction callback is called.
            T_TransactionStmt
                if (*statement.cast::<pg_sys::TransactionStmt>()).kind
                    == TRANS_STMT_COMMIT_PREPARED
                    && may_wait_for_followers() =>
            {
                interrupts::defer();
            }
            T_ClusterStmt | T_LockStmt | T_ReindexStmt | T_VacuumStmt
                if may_wait_for_followers() =>
            {
                catalog_locks::limit_waits();
            }
            _ => {}
        }
    }
}

/// Defers interrupts as the last step before the commit record, so that earlier steps can be cancelled. A frame without
/// destructors.
#[allow(unsafe_code)]
pub unsafe fn before_record(event: pg_sys::XactEvent::Type) {
    // SAFETY: reads variables of the backend. PRE_COMMIT may raise, and this frame has nothing to drop.
    unsafe {
        if event == pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT
            && pg_sys::synchronous_commit > LOCAL_FLUSH
            && pg_sys::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId
            && may_wait_for_followers()
        {
            pg::callback(|| {
                interrupts::defer();
                Ok(())
            });
        }
    }
}

/// Waits for the followers before the client or other nodes learn of a commit. PostgreSQL gives up its own wait at a
/// cancel that is not deferred, and reports success.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    match event {
        XACT_EVENT_COMMIT | XACT_EVENT_PREPARE => {
            interrupts::resume();
            // SAFETY: reads of backend variables and of shared memory.
            let (wants, written) = unsafe {
                // Where another tool manages the standbys, PostgreSQL's own rule holds. A transaction without an id has
                // at most tidied up pages.
                let wants = serving::has_standby()
                    && pg_sys::synchronous_commit >= REMOTE_FLUSH
                    && pg_sys::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId;
                let written = match event {
                    XACT_EVENT_COMMIT => pg_sys::XactLastCommitEnd,
                    _ => pg_sys::GetFlushRecPtr(std::ptr::null_mut()),
                };
                (wants, written)
            };
            let is_forwarded_to_others = WAITS.replace(false);
            let is_flushed = !(wants || is_forwarded_to_others) || wait_for_lsn(written);
            let is_confirmed = is_flushed && !may_be_overruled();
            IS_UNSURE.set(!is_confirmed);
            if !is_confirmed {
                withhold_answer();
                // The session ends. Recovery finishes what is prepared on other nodes.
                fdw::leave_prepared();
            }
        }
        XACT_EVENT_ABORT => {
            interrupts::resume();
            WAITS.set(false);
            IS_UNSURE.set(false);
        }
        _ => {}
    }
}

/// Whether a failover may have lost the commit that has just been written.
///
/// A node that learns of its failover stops waiting for its followers, so the end of the wait proves nothing there. It
/// has terminated its clients before, and it gets no lease while their transactions have locks on what has failed over.
fn may_be_overruled() -> bool {
    is_termination_pending()
        && transaction::xid_if_any() != pg_sys::InvalidTransactionId
        && serving::has_lost_lease()
}

/// Sends nothing more to the client of a session that is being terminated, as PostgreSQL does when that ends its own
/// wait. The client would take the command's tag for a success.
#[allow(unsafe_code)]
fn withhold_answer() {
    // SAFETY: only this process's main thread uses the variable.
    unsafe { pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone };
}

/// Whether the standby may lack what this session has committed last: the session is being
/// ended, and others must not hear of it.
pub fn is_commit_unconfirmed() -> bool {
    IS_UNSURE.get()
}

/// Whether no follower that could be promoted lacks the WAL up to `written`. If a user has emptied
/// `synchronous_standby_names`, that is known only once the log calls none in sync.
fn is_safe(written: pg_sys::XLogRecPtr) -> bool {
    match compat::do_commits_wait() {
        true => compat::has_standby_flushed(written),
        false => !serving::has_follower_in_sync(),
    }
}

/// Waits until the followers have the WAL up to `written`, or the node continues without them; false on termination.
#[allow(unsafe_code)]
fn wait_for_lsn(written: pg_sys::XLogRecPtr) -> bool {
    const PAUSE_MICROS: i64 = 1000;
    // PostgreSQL leaves the commit of a transaction that has logged nothing to the WAL writer's next
    // round, and followers are sent only what is flushed.
    wal::flush(written);
    while !is_safe(written) {
        if is_termination_pending() {
            return false;
        }
        // SAFETY: interrupts are held, as the wait asks for, and the setting is still in force. The pause is for a wait
        // that ends at once.
        unsafe {
            pg_sys::SyncRepWaitForLSN(written, true);
            pg_sys::pg_usleep(PAUSE_MICROS);
        }
    }
    true
}

/// Waits at most `within` for the followers to have all WAL that is flushed now. Returns whether they do.
pub fn wait_for_followers(within: Duration) -> Result<bool, Report> {
    let written = wal::flush_position();
    // Poll: a standby's acknowledgement wakes only backends that wait in COMMIT.
    wait_until(WaitEvent::FollowerFlush, within, FOLLOWER_FLUSH_POLL_INTERVAL, || {
        Ok(is_safe(written))
    })
}

/// Fails while the followers lack flushed WAL: a commit must reach them before other nodes learn of it.
pub fn check_followers_flushed() -> Result<(), Report> {
    if wait_for_followers(FOLLOWER_FLUSH_TIMEOUT)? {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "this node's standby or replicas do not have its last commits yet",
    )
    .hint(
        "Look at shardman.standbys and shardman.replicas. The operation is retried automatically.",
    ))
}
