//! Cancel requests that arrive when another node may have committed the transaction.
//!
//! Their error would deny that commit, so they are held off until the local transaction has ended. That has to begin
//! before the node's notices are shown, because PostgreSQL checks for interrupts after each message.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg::Error;
use pg::error::ErrorFields;
use pg::interrupts::{
    check_for_interrupts, is_cancel_or_termination_pending, is_termination_pending,
};
use pgrx::pg_sys;

use super::slot::Slot;
use crate::transport::{Interrupts, Stop, Ticket, cancel_until, request_cancel};

/// The timeout for the reply to a cancelled statement, after which the outcome is unknown.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// What becomes of such a request if the transaction commits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LateCancel {
    /// The request was meant for a statement that is over.
    Discard,
    /// The request stays pending, since a procedure may go on after its COMMIT.
    Keep,
}

/// What a wait for a request that commits does when this backend is to be terminated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AtTermination {
    /// Cancel the request and wait for its answer.
    Wait,
    /// Cancel it and close the connection, since a procedure could catch the cancel and go on.
    Disconnect,
}

thread_local! {
    static HELD: Cell<Option<LateCancel>> = const { Cell::new(None) };
}

/// Holds off cancel requests until the transaction ends.
#[allow(unsafe_code)]
pub fn hold_off_cancel(late: LateCancel) {
    if HELD.replace(Some(late)).is_none() {
        // SAFETY: this is what HOLD_CANCEL_INTERRUPTS does. `resume_cancel` balances it, or an error resets the counter.
        unsafe { pg_sys::QueryCancelHoldoffCount += 1 };
    }
}

/// Undoes [`hold_off_cancel`] when the transaction commits or aborts. Raises nothing.
#[allow(unsafe_code)]
pub fn resume_cancel(is_commit: bool) {
    let Some(late) = HELD.take().filter(|_| is_commit) else { return };
    // SAFETY: both are this process's variables, and nothing else holds off cancel requests across a commit.
    unsafe {
        pg_sys::QueryCancelHoldoffCount = pg_sys::QueryCancelHoldoffCount.saturating_sub(1);
        if late == LateCancel::Discard {
            pg_sys::QueryCancelPending = 0;
        }
    }
}

impl Slot {
    /// Waits for the answer. A cancel is passed on and the answer waited for,
    /// because only that tells whether the transaction was committed.
    pub(super) fn await_end(
        self: &Rc<Slot>,
        ticket: Ticket,
        at_termination: AtTermination,
    ) -> Result<(), String> {
        let gone = |e: Error| ErrorFields::from(e).message();
        let mut is_cancelled = false;
        loop {
            let stop = {
                let mut session = self.lease().map_err(gone)?;
                let connection = &mut session.connection;
                let outcome = if is_cancelled {
                    let key = connection.cancel_key();
                    let wait = |until| connection.wait_for(ticket, Some(until), Interrupts::Ignore);
                    cancel_until(&key, Instant::now() + CANCEL_TIMEOUT, wait)
                } else {
                    connection.wait_for(ticket, None, Interrupts::Process)
                };
                match outcome {
                    Ok(()) => return Ok(()),
                    Err(stop) => stop,
                }
            };
            match stop {
                Stop::Lost(reason) => return Err(reason),
                Stop::TimedOut => {
                    let reason = "the server did not answer in time";
                    self.lease().map_err(gone)?.connection.give_up(reason);
                    return Err(reason.to_string());
                }
                Stop::Interrupted
                    if at_termination == AtTermination::Disconnect && is_termination_pending() =>
                {
                    let (reason, mut session) =
                        ("this session is being terminated", self.lease().map_err(gone)?);
                    let key = session.connection.cancel_key();
                    session.connection.shut_down(reason);
                    request_cancel(&key, Instant::now() + CANCEL_TIMEOUT);
                    return Err(reason.to_owned());
                }
                Stop::Interrupted if is_cancel_or_termination_pending() => {
                    is_cancelled = true;
                }
                Stop::Interrupted => check_for_interrupts(),
            }
        }
    }
}

/// Guards a pending request that commits, which an abort can neither undo nor clean up. If an
/// error drops the guard, it gives the connection up, without I/O.
pub struct Unanswered<'a>(pub &'a Rc<Slot>);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Ok(Some(mut session)) = self.0.try_lease() {
            session.connection.give_up("a wait for its answer was broken off");
        }
    }
}
