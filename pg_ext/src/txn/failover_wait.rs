//! Which statements wait for a failover and run again instead of failing, and for how long they wait.
//!
//! A promotion needs the locks of the statements that wait for it. So only the first statement of a transaction can
//! wait: rolling it back loses nothing. `pg::restart` does that, and `entry::hooks::repeat` has the loop.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::time::{Duration, Instant};

use cluster::metadata::Outlook;
use cluster::{LogIndex, NodeId};
use pg::restart::{Restart, catch_error};
use pg::txn_local::{InTransaction, TxnLocal};
use pg::wait::{WaitEvent, sleep};
use pg::{Error, RemoteError, SqlState, transaction};
use pgrx::prelude::*;

use crate::node::session_kind::{is_known_user_session, is_node_session};
use crate::node::{outages, outlooks, serving};
use crate::settings;
use crate::timeouts::{FAILOVER_WAIT_POLL_INTERVAL, FAILOVER_WAIT_RETRY_INTERVALS};
use crate::txn::advisory;

thread_local! {
    /// Whether a statement other than BEGIN has run in the transaction.
    static HAS_WORKED: TxnLocal<bool> = const { TxnLocal::unset() };
    /// The errors of statements' starts, by the address of the statement. A client may bind several portals at once.
    static POSTPONED: TxnLocal<BTreeMap<usize, Error>> = const { TxnLocal::unset() };
    /// The error that has left a statement's plan half initialized, with the address of that statement.
    static FAILED_START: TxnLocal<Option<(usize, *mut pg_sys::ErrorData)>> = const { TxnLocal::unset() };
}

/// Records that the transaction has done something that a rollback would lose. Raises nothing.
pub fn note_work() {
    HAS_WORKED.with_current(|has_worked| *has_worked = true);
}

/// Whether the statement that is about to run may wait for a failover. Raises nothing.
pub fn may_wait() -> bool {
    serving::may_any_fail_over()
        && is_known_user_session()
        && !settings::failover_wait().is_zero()
        && transaction::isolation() < pg_sys::XACT_REPEATABLE_READ
        && !HAS_WORKED.with_current(|has_worked| *has_worked)
        && transaction::xid_if_any() == pg_sys::InvalidTransactionId
        // The node may have taken the lock with it, which the client has to hear before anything more is done.
        && !advisory::holds_any()
}

/// Like [`may_wait`], for a statement that no planner has seen. It may be the first of its session, whose kind is not
/// known then.
pub fn may_utility_wait() -> bool {
    serving::may_any_fail_over() && !transaction::has_failed() && !is_node_session() && may_wait()
}

/// Why an attempt has failed, as far as waiting may cure it. The attempt is known to be rolled back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A node could not be reached, or a failover needed the statement's locks.
    Outage,
    /// A node has been started or promoted and does not serve yet, or lacks its lease during an election; or a
    /// restored server answers at its address.
    NotServing,
    /// A partition has moved, its replica was promoted, or replicated tables have got or lost a copy. This node's
    /// catalogue follows in a moment.
    Moved,
}

impl Cause {
    /// Raises nothing.
    fn of(code: i32, message: &[u8]) -> Option<Cause> {
        match SqlState::from_packed(code) {
            SqlState::UNABLE_TO_ESTABLISH_CONNECTION | SqlState::CONNECTION_FAILURE => {
                Some(Cause::Outage)
            }
            SqlState::SERIALIZATION_FAILURE
                if serving::is_refusal(message) || outages::is_about_failover(message) =>
            {
                // The clients of a server that may have been replaced have to go to another one.
                let is_replaced = serving::has_stepped_down() || serving::may_be_failed_over();
                (!is_replaced).then_some(Cause::NotServing)
            }
            SqlState::WRONG_STATE if serving::is_refusal_of_other_server(message) => {
                Some(Cause::NotServing)
            }
            SqlState::SERIALIZATION_FAILURE if is_about_move(message) => Some(Cause::Moved),
            SqlState::SERIALIZATION_FAILURE => outages::going_on().next().map(|_| Cause::Outage),
            _ => None,
        }
    }

    /// Raises nothing.
    ///
    /// # Safety
    /// `error` is a copy of PostgreSQL's report.
    #[allow(unsafe_code)]
    pub unsafe fn of_caught(error: &pg_sys::ErrorData) -> Option<Cause> {
        // SAFETY: the message of a report is null or a C string.
        let message = (!error.message.is_null()).then(|| unsafe { CStr::from_ptr(error.message) });
        Cause::of(error.sqlerrcode, message.unwrap_or_default().to_bytes())
    }
}

/// Whether an error's message, from this node or another, has the cause [`Cause::Moved`]. Raises nothing.
fn is_about_move(message: &[u8]) -> bool {
    const BEGINNINGS: [&[u8]; 6] = [
        RemoteError::PARTITION_HAS_MOVED,
        b"a partition has moved ",
        b"could not check a foreign key while a partition moved",
        b"could not read replicated table",
        b"partitions that a plan reads together are on different nodes",
        b"the nodes that keep replicated tables have changed",
    ];
    BEGINNINGS.iter().any(|it| message.starts_with(it))
        || message.ends_with(b"\" with a snapshot from before a move")
}

/// Runs `work`, and returns its error if waiting may cure that and the client would not notice a rollback.
///
/// # Safety
/// As for [`catch_error`].
#[allow(unsafe_code)]
pub unsafe fn catch_curable(
    restart: &impl Restart,
    work: impl FnOnce() + Copy,
) -> Option<*mut pg_sys::ErrorData> {
    // SAFETY: the second function is called after an error of `work`.
    unsafe { catch_error(work, |it| Cause::of_caught(it).is_some() && restart.is_unnoticed()) }
}

/// Keeps a [caught](catch_curable) error of a statement's start for `ExecutorRun`, which comes next and must not run
/// its plan. Raises nothing.
pub fn note_failed_start(statement: *mut pg_sys::QueryDesc, error: *mut pg_sys::ErrorData) {
    FAILED_START.with_current(|failed| *failed = Some((statement.addr(), error)));
}

/// Returns the error that [`note_failed_start`] keeps for this statement, and forgets it. Raises nothing.
pub fn take_failed_start(statement: *mut pg_sys::QueryDesc) -> Option<*mut pg_sys::ErrorData> {
    let failed = FAILED_START.with_current(|it| it.take_if(|(of, _)| *of == statement.addr()));
    failed.map(|(_, error)| error)
}

/// Keeps an error of a statement's start until the statement runs, if waiting may cure it. `PortalStart` does not allow
/// for the end of a transaction.
pub fn postpone(statement: *mut pg_sys::QueryDesc, error: Error) -> Result<(), Error> {
    let fields = pg::error::ErrorFields::from(error.clone());
    if Cause::of(fields.packed_sqlstate(), fields.message().as_bytes()).is_none() {
        return Err(error);
    }
    POSTPONED.with_current(|postponed| postponed.insert(statement.addr(), error));
    Ok(())
}

/// Whether an error is kept for this statement. Raises nothing.
pub fn has_postponed(statement: *mut pg_sys::QueryDesc) -> bool {
    POSTPONED.with_current(|it| it.contains_key(&statement.addr()))
}

/// Returns the error that is kept for this statement, and forgets it.
pub fn take_postponed(statement: *mut pg_sys::QueryDesc) -> Result<(), Error> {
    POSTPONED.with_current(|it| it.remove(&statement.addr())).map_or(Ok(()), Err)
}

/// The waiting of one statement.
#[derive(Clone, Copy)]
pub struct Wait {
    deadline: Instant,
    /// The position of the metadata log when no failover was to be expected any more.
    settled_at: Option<LogIndex>,
    /// The pause before the next attempt, while the node may still answer.
    pause: Duration,
}

impl Wait {
    /// Begins to count `shardman.failover_wait`.
    pub fn begin() -> Wait {
        let deadline = Instant::now() + settings::failover_wait();
        Wait { deadline, settled_at: None, pause: FAILOVER_WAIT_RETRY_INTERVALS[0] }
    }

    /// Waits until another attempt may succeed, and returns false if none will in time. `lost` are the nodes that the
    /// last attempt could not reach; without any, a failover has canceled it.
    pub fn until_next_attempt(&mut self, cause: Option<Cause>, lost: &[NodeId]) -> bool {
        let [first_pause, longest_pause] = FAILOVER_WAIT_RETRY_INTERVALS;
        let least = match cause {
            Some(Cause::NotServing | Cause::Moved) => Outlook::Undecided,
            Some(Cause::Outage) | None => Outlook::Settled,
        };
        let concerns = |(node, outlook): &(NodeId, Outlook)| match lost {
            [] => *outlook == Outlook::FailingOver,
            _ => lost.contains(node),
        };
        let failed_at = Instant::now();
        while Instant::now() < self.deadline {
            let position = outlooks::position();
            match outlooks::unsettled().filter(concerns).map(|(_, it)| it).fold(least, Ord::max) {
                Outlook::FailingOver => self.pause = first_pause,
                Outlook::Undecided if failed_at.elapsed() >= self.pause => {
                    self.pause = longest_pause.min(2 * self.pause);
                    return true;
                }
                Outlook::Undecided => {}
                // The failover may have ended during the attempt.
                Outlook::Settled => return self.settled_at.replace(position) != Some(position),
            }
            sleep(WaitEvent::Failover, FAILOVER_WAIT_POLL_INTERVAL);
        }
        false
    }
}
