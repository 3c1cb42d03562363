//! Autocommit: a single-statement transaction runs on the remote server without BEGIN and COMMIT. The settings and the
//! statement share one Sync, which commits them, and one reply.
//!
//! For a statement that writes this is sound only if nothing after the remote
//! commit can make the local transaction fail, and if no other statement belongs
//! to it:
//! * a statement of the client itself, not of a function, with nothing that
//!   PostgreSQL would run after it (RETURNING, triggers, CTEs);
//! * no transaction block, also no implicit one of several statements in one
//!   message. In the extended protocol a transaction reaches from Sync to Sync:
//!   none may have run since the last, and the next message must be a Sync
//!   that has already come;
//! * nothing written here, no other participant.
//!
//! For a SELECT less is at stake: a snapshot for each statement is what READ
//! COMMITTED says, and locks that end with the statement are missed by nobody
//! if the transaction does.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;

use pg::error::ErrorFields;
use pg::interrupts::check_for_interrupts;
use pg::lists::cells;
use pg::{Error, SqlState, compat, emit, session, transaction};
use pgrx::pg_sys::{self, NodeTag};

use super::exchange::finish;
use super::late_cancel::{AtTermination, LateCancel, Unanswered, hold_off_cancel};
use super::registry::{participants, slots};
use super::session::{Request, start_time_portal};
use super::slot::Slot;
use crate::cluster_map::{self, Ended};
use crate::transport::{Outage, Phase, Reply, Ticket};

thread_local! {
    static LOOKS_AHEAD: Cell<bool> = const { Cell::new(false) };
}

/// While this guard lives, reads count as part of the client's statement that is about to begin. If that is the only
/// statement of its transaction, they may run in remote autocommit, too.
pub struct LookingAhead(bool);

impl LookingAhead {
    /// Creates the guard. Hold it only in guarded code, so that an error drops it.
    pub fn begin() -> LookingAhead {
        LookingAhead(LOOKS_AHEAD.replace(true))
    }
}

impl Drop for LookingAhead {
    fn drop(&mut self) {
        LOOKS_AHEAD.set(self.0);
    }
}

/// Whether the running statement is its transaction's only one and nothing
/// fails after its last row; the caller knows that it touches one relation and
/// that this relation and its parents have no triggers.
///
/// # Safety
/// `estate` belongs to a running statement.
pub unsafe fn is_whole_transaction(estate: *mut pg_sys::EState) -> bool {
    // SAFETY: `estate` belongs to a running statement, so it has a plan.
    unsafe {
        let plan = (*estate).es_plannedstmt;
        let tree = (*plan).planTree;
        // A custom scan that is the whole of a writing statement is the router's.
        let writes = (*plan).commandType != pg_sys::CmdType::CMD_SELECT;
        matches!((*tree).type_, NodeTag::T_ModifyTable | NodeTag::T_CustomScan)
            && writes
            && !(*plan).hasReturning
            && !(*plan).hasModifyingCTE
            && (*plan).subplans.is_null()
            && (*plan).rowMarks.is_null()
            && pg_sys::GetTopTransactionIdIfAny() == pg_sys::InvalidTransactionId
            && is_sole_client_statement(plan)
            && is_fresh_read_committed()
            && !holds_session_locks()
    }
}

/// Whether `plan`, which may be a utility statement, is all of a transaction that could run on another node instead.
///
/// # Safety
/// `plan` is about to run.
pub unsafe fn is_unbegun_transaction(plan: *mut pg_sys::PlannedStmt) -> bool {
    transaction::xid_if_any() == pg_sys::InvalidTransactionId
        && is_fresh_read_committed()
        && !transaction::is_read_only()
        && !holds_session_locks()
        // SAFETY: `plan` is only compared.
        && unsafe { is_sole_client_statement(plan) }
}

/// Whether the running statement only reads, locks no rows, and is its
/// transaction's only one.
///
/// # Safety
/// `estate` belongs to a running statement.
pub unsafe fn reads_alone(estate: *mut pg_sys::EState) -> bool {
    // SAFETY: `estate` belongs to a running statement, so it has a plan.
    unsafe {
        let plan = (*estate).es_plannedstmt;
        (*plan).commandType == pg_sys::CmdType::CMD_SELECT
            && !(*plan).hasModifyingCTE
            && (*plan).rowMarks.is_null()
            && (LOOKS_AHEAD.get() || is_sole_client_statement(plan))
            && is_fresh_read_committed()
    }
}

/// Whether the running statement reads nothing but what is committed when it begins: it locks no
/// rows, is not a cursor's, and its transaction has written on no other node.
///
/// # Safety
/// `estate` belongs to a running statement.
pub unsafe fn reads_committed(estate: *mut pg_sys::EState) -> bool {
    let has_written =
        |slot: &Rc<Slot>| !matches!(slot.try_lease(), Ok(Some(session)) if !session.wrote);
    // SAFETY: `estate` belongs to a running statement, so it has a plan.
    unsafe {
        let plan = (*estate).es_plannedstmt;
        (*plan).commandType == pg_sys::CmdType::CMD_SELECT
            && !(*plan).hasModifyingCTE
            && (*plan).rowMarks.is_null()
            && pg_sys::XactIsoLevel as u32 == pg_sys::XACT_READ_COMMITTED
            && !belongs_to_cursor(estate)
            && !participants().iter().any(has_written)
    }
}

/// Whether other nodes hold advisory locks for this session. They are checked before a write commits.
fn holds_session_locks() -> bool {
    slots().iter().any(|slot| matches!(slot.try_lease(), Ok(Some(session)) if session.has_to_stay))
}

/// Whether the transaction is READ COMMITTED, outside any block or subtransaction, and without participants.
fn is_fresh_read_committed() -> bool {
    !transaction::is_in_block()
        && transaction::nest_level() == 1
        && transaction::isolation() == pg_sys::XACT_READ_COMMITTED
        && participants().is_empty()
}

/// Whether the statement being started is a cursor's: its portal stays open while
/// other statements run, whose changes it is not to see.
///
/// # Safety
/// `estate` belongs to a running statement.
pub unsafe fn belongs_to_cursor(estate: *mut pg_sys::EState) -> bool {
    // SAFETY: `ActivePortal` is null or a valid portal, whose `stmts` are PlannedStmts.
    unsafe {
        let Some(portal) = pg_sys::ActivePortal.as_ref() else { return false };
        let plan = (*estate).es_plannedstmt;
        *portal.name != 0 && cells::<pg_sys::PlannedStmt>(portal.stmts).any(|own| own == plan)
    }
}

/// Whether `plan` is what the client sent, alone up to the next Sync.
unsafe fn is_sole_client_statement(plan: *mut pg_sys::PlannedStmt) -> bool {
    // SAFETY: `ActivePortal` is null or a valid portal, whose `stmts` are PlannedStmts.
    unsafe {
        let Some(portal) = pg_sys::ActivePortal.as_ref() else { return false };
        let mut statements = cells::<pg_sys::PlannedStmt>(portal.stmts);
        if pg_sys::whereToSendOutput != pg_sys::CommandDest::DestRemote
            // A cursor, or EXECUTE, has a name.
            || *portal.name != 0
            || statements.next() != Some(plan)
            || statements.next().is_some()
            || pg_sys::MyXactFlags as u32 & pg_sys::XACT_FLAGS_PIPELINING != 0
        {
            return false;
        }
        // The portal of a simple query is not shown in pg_cursors.
        !portal.visible || compat::next_message() == Some(b'S')
    }
}

/// Names a remote transaction: the session's id, and its number there.
type Transaction = (u64, u64);

/// What a statement in remote autocommit does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Autocommit {
    /// The statement returns rows. If they do not all fit one reply, it is repeated in a transaction.
    Read,
    /// The statement writes, and is committed once its reply reports success.
    Write,
}

impl Slot {
    /// Runs a request in remote autocommit. Returns `None` if it needs a transaction: the handshake is still pending,
    /// the statement has or once had more rows than requested, or it writes and either triggers have to fire here or
    /// the node is down.
    pub(crate) fn run_autocommit(
        self: &Rc<Slot>,
        request: &Request<'_>,
        autocommit: Autocommit,
    ) -> Result<Option<Reply>, Error> {
        {
            let session = self.lease()?;
            if session.handshake.is_some() || self.wants_transaction(request.statement) {
                return Ok(None);
            }
            // A node that is down may not answer, and only a transaction is then known to be rolled back.
            let is_down = |node| Outage::of(node).phase != Phase::Over;
            if autocommit == Autocommit::Write && session.node.is_some_and(is_down) {
                return Ok(None);
            }
        }
        let properties = self.properties(request.statement.style())?;
        let user = session::user_id();
        let unanswered = Unanswered(self);
        let ticket = {
            let mut session = self.lease()?;
            session.enter_autocommit(&properties)?;
            // Triggers may look at the time.
            let sends_start_time = autocommit == Autocommit::Write && session.node.is_some();
            let portal = if sends_start_time { start_time_portal() } else { String::new() };
            session.request(&Request { portal: &portal, ..*request }, user.to_u32())?
        };
        let arrived = self.await_end(ticket, AtTermination::Wait);
        std::mem::forget(unanswered);
        let (notices, name, outcome) = {
            let mut session = self.lease()?;
            let notices = session.connection.take_notices();
            let outcome = match (arrived, autocommit) {
                (Ok(()), _) => {
                    let reply = finish(&mut session, ticket, request.statement, Ok(()));
                    session.forget_transaction();
                    reply
                }
                (Err(reason), Autocommit::Write) if !session.connection.has_dropped_writes() => {
                    Err(Error::OutcomeUnknown { node: session.name.to_string(), reason })
                }
                (Err(reason), _) => {
                    Err(Error::ConnectionLost { node: session.name.to_string(), reason })
                }
            };
            (notices, session.name.clone(), outcome)
        };
        if autocommit == Autocommit::Write
            && matches!(outcome, Ok(_) | Err(Error::OutcomeUnknown { .. }))
        {
            hold_off_cancel(LateCancel::Discard);
        }
        for notice in notices {
            emit(&ErrorFields::notice(&name, notice));
        }
        match (&outcome, autocommit) {
            // Triggers of its rows fire here, which belongs to the same transaction.
            (Err(Error::Remote { error, .. }), Autocommit::Write)
                if error.sqlstate == Some(SqlState::NO_ACTIVE_TRANSACTION) =>
            {
                self.require_transaction(request.statement);
                return Ok(None);
            }
            (Ok(_), Autocommit::Write) => cluster_map::note_end(Ended::OnePhase),
            // The user's cancel takes precedence over the error that it caused remotely.
            _ => check_for_interrupts(),
        }
        let reply = outcome?;
        if autocommit == Autocommit::Read && reply.suspended {
            self.require_transaction(request.statement);
            return Ok(None);
        }
        Ok(Some(reply))
    }

    /// Sends a SELECT in remote autocommit without waiting. Returns the ticket for its rows, and the session and
    /// transaction that it belongs to; `None` if it needs a transaction, as in [`Slot::run_autocommit`].
    pub(crate) fn send_autocommit(
        self: &Rc<Slot>,
        request: &Request<'_>,
    ) -> Result<Option<(Ticket, Transaction)>, Error> {
        {
            let session = self.lease()?;
            if session.handshake.is_some()
                || session.depth > 0
                || self.wants_transaction(request.statement)
            {
                return Ok(None);
            }
        }
        let properties = self.properties(request.statement.style())?;
        let user = session::user_id();
        let mut session = self.lease()?;
        session.enter_single(&properties)?;
        let ticket = session.request(request, user.to_u32())?;
        Ok(Some((ticket, (session.id, session.transaction))))
    }
}
