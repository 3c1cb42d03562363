//! The end of a transaction that wrote tables with logs.
//!
//! Its changes are appended as the last thing before the local commit. If it did nothing else, the log's answer
//! decides: from there on interrupts are held and nothing may fail. It commits here when all entries before its own are
//! applied, without waiting for its WAL, since the log is on disk at a majority, and after a crash the change is
//! applied again. Otherwise the local commit decides, and its outcome is sent to the log.

use std::cell::{Cell, RefCell};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use cluster::row_log::{
    Bytes, PIECE_BYTES, RowEntry, RowEntryKind, RowLogAnswer, RowLogCommand, RowLogId,
    RowLogPosition, RowPart,
};
use cluster::txn::TransactionName;
use pg::Report;
use pg::interrupts::is_cancel_or_termination_pending;
use pg::transaction::Subtransaction;
use pgrx::PgTryBuilder;
use pgrx::prelude::*;
use raft::Request;

use super::refusal::{no_majority, refused, unexpected};
use super::{buffer, position, progress};
use crate::catalog::registry;
use crate::node::backend_slot::my_backend_slot;
use crate::node::identity::my_identity;
use crate::node::incarnation::current_incarnation;
use crate::node::log_append::{self, Unanswered};
use crate::node::log_client;
use crate::schema_change::other_than_logs;
use crate::timeouts::{ROW_LOG_COMMIT_TIMEOUT, ROW_LOG_INTERRUPT_DELAY};
use crate::txn::recovery;
use crate::txn::sync_commit::wait;

/// The entry that this transaction has proposed.
struct Proposal {
    transaction: TransactionName,
    kind: RowEntryKind,
    /// The entry's position in each log, once it is accepted.
    positions: Vec<(RowLogId, RowLogPosition)>,
}

thread_local! {
    static PROPOSAL: RefCell<Option<Proposal>> = const { RefCell::new(None) };
    static HOLDS_INTERRUPTS: Cell<bool> = const { Cell::new(false) };
    /// The setting that this transaction had before.
    static SYNCHRONOUS_COMMIT: Cell<Option<i32>> = const { Cell::new(None) };
}

/// Appends the entry before the commit, and publishes the outcome afterwards. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::*;
    match event {
        XACT_EVENT_PRE_COMMIT if !buffer::is_empty() => {
            // SAFETY: PRE_COMMIT may raise, and this frame has nothing to drop.
            unsafe { pg::callback(|| Ok(decide()?)) }
        }
        XACT_EVENT_PRE_PREPARE if !buffer::is_empty() => {
            // SAFETY: PRE_PREPARE may raise, and this frame has nothing to drop.
            unsafe { pg::callback(|| Err(not_prepared().into())) }
        }
        XACT_EVENT_COMMIT | XACT_EVENT_ABORT => {
            let is_committed = event == XACT_EVENT_COMMIT;
            if HOLDS_INTERRUPTS.replace(false) && is_committed {
                // SAFETY: the count that `decide` has raised; an error would have
                // reset it.
                unsafe { pg_sys::InterruptHoldoffCount -= 1 };
            }
            if let Some(before) = SYNCHRONOUS_COMMIT.take() {
                // SAFETY: the backend's own variable.
                unsafe { pg_sys::synchronous_commit = before };
            }
            if let Some(place) = my_backend_slot() {
                place.asked_log.store(0, Ordering::Release);
            }
            let proposal = PROPOSAL.try_with(|proposal| proposal.try_borrow_mut().ok()?.take());
            if let Some(proposal) = proposal.ok().flatten() {
                let _ = pg::quietly(|| {
                    publish_outcome(&proposal, is_committed);
                    Ok(())
                });
            }
            buffer::forget();
        }
        _ => {}
    }
}

/// Discards the changes of an aborted subtransaction. A frame without destructors.
pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, sub: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        buffer::roll_back_to(sub.id);
    }
}

fn not_prepared() -> Report {
    Report::not_supported(
        "cannot PREPARE a transaction that has written or locked rows of a table with a log",
    )
    .hint("Use COMMIT: it is atomic on all nodes.")
}

/// Advances this node's positions after a commit, and sends the outcome of an intent to the log. If that fails, the
/// log's applier finds the outcome later.
fn publish_outcome(proposal: &Proposal, is_committed: bool) {
    if is_committed {
        for (log, position) in &proposal.positions {
            progress::advance(*log, *position);
        }
    }
    if proposal.kind == RowEntryKind::Intent && !(is_committed && wait::is_commit_unconfirmed()) {
        pg::failpoint::reach("row-intent-ended");
        let (transaction, by) = (proposal.transaction, proposal.transaction.coordinator);
        let settle = RowLogCommand::Settle { transaction, by, is_committed };
        log_client::send_without_waiting(&Request::Propose(MetadataCommand::RowLog(settle)));
    }
}

/// Appends the transaction's entry, waits for the answer, and for this transaction's turn.
#[allow(unsafe_code)]
fn decide() -> Result<(), Report> {
    let is_mixed = other_than_logs::is_done();
    let kind = if is_mixed { RowEntryKind::Intent } else { RowEntryKind::Complete };
    if is_mixed {
        wait::wait_for_standby();
    }
    let transaction = TransactionName {
        coordinator: my_identity()?.node_id,
        incarnation: current_incarnation(),
        // SAFETY: a transaction is open, and has written rows.
        xid: unsafe { pg_sys::GetTopFullTransactionId() }.value,
    };
    // A node that is alone has no failover, and no recovery that would delete the row.
    if is_mixed && registry()?.members().iter().filter(|it| !it.is_witness).count() > 1 {
        recovery::record_intent(transaction)?;
    }
    let mut entry = RowEntry { transaction, kind, parts: buffer::parts() };
    if entry.size() > PIECE_BYTES {
        // Nothing is decided yet, so an error or a cancel simply aborts the transaction.
        for part in &mut entry.parts {
            send_pieces(transaction, Arc::make_mut(part))?;
        }
    }
    PROPOSAL.set(Some(Proposal { transaction, kind, positions: Vec::new() }));
    if let Some(place) = my_backend_slot() {
        place.asked_log.store(1, Ordering::Release);
    }
    // An interrupt ends the wait, but not the append.
    let positions = PgTryBuilder::new(AssertUnwindSafe(|| append(entry)))
        .catch_when(PgSqlErrorCode::ERRCODE_QUERY_CANCELED, |error| match kind {
            RowEntryKind::Complete => {
                Err(outcome_unknown("The wait for the log's answer was interrupted."))
            }
            RowEntryKind::Intent => error.rethrow(),
        })
        .execute()?;
    PROPOSAL.set(Some(Proposal { transaction, kind, positions: positions.clone() }));
    if kind == RowEntryKind::Intent {
        return take_turn(&positions);
    }
    HOLDS_INTERRUPTS.set(true);
    // SAFETY: only this thread writes the counter, as in HOLD_INTERRUPTS(); COMMIT decrements it.
    unsafe { pg_sys::InterruptHoldoffCount += 1 };
    PgTryBuilder::new(AssertUnwindSafe(|| take_turn(&positions)))
        .catch_others(|_| Err(not_applied_locally("This node could not enter it.")))
        .execute()
        .map_err(|report| not_applied_locally(&report.message))?;
    // SAFETY: the backend's own variable, put back at the transaction's end.
    unsafe {
        SYNCHRONOUS_COMMIT.set(Some(pg_sys::synchronous_commit));
        pg_sys::synchronous_commit = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_OFF as i32;
    }
    Ok(())
}

/// Sends the changes of a large part to the log in pieces, ahead of the entry.
fn send_pieces(transaction: TransactionName, part: &mut RowPart) -> Result<(), Report> {
    let changes = std::mem::take(&mut part.changes.0);
    for piece in changes.chunks(PIECE_BYTES) {
        let (log, number) = (part.log, part.pieces);
        let changes = Bytes(piece.to_vec());
        match propose(RowLogCommand::Bring { transaction, log, number, changes })? {
            Outcome::Applied => {}
            Outcome::Refused(Refusal::RowLog(why)) => return Err(refused(why)),
            other => return Err(unexpected(other)),
        }
        part.pieces += 1;
    }
    Ok(())
}

/// Waits until all earlier entries are applied here, and records this transaction's own entry as applied.
fn take_turn(positions: &[(RowLogId, RowLogPosition)]) -> Result<(), Report> {
    let deadline = Instant::now() + ROW_LOG_COMMIT_TIMEOUT;
    for (log, at) in positions {
        let previous = at.previous();
        while !progress::wait_for(*log, previous, ROW_LOG_INTERRUPT_DELAY) {
            // After the log's decision interrupts are held, so that one does not fail a commit that is about to succeed.
            if is_cancel_or_termination_pending() {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
                    format!("canceled while waiting for this node to apply log entry {previous}"),
                )
                .hint("Look at shardman.logs."));
            }
            if Instant::now() > deadline {
                return Err(Report::new(
                    PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
                    format!("timed out while waiting for this node to apply log entry {previous}"),
                )
                .hint("Look at shardman.logs."));
            }
        }
    }
    positions.iter().try_for_each(|(log, at)| position::record(*log, *at))
}

fn append(entry: RowEntry) -> Result<Vec<(RowLogId, RowLogPosition)>, Report> {
    let kind = entry.kind;
    let error = match propose(RowLogCommand::Append(entry)) {
        Ok(Outcome::RowLog(RowLogAnswer::Accepted { positions })) => return Ok(positions),
        Ok(Outcome::Refused(Refusal::RowLog(refusal))) => refused(refusal),
        Ok(other) => return Err(unexpected(other)),
        Err(Unanswered::NotAppended(error)) => error,
        Err(Unanswered::MayBeAppended(error)) => {
            return match kind {
                RowEntryKind::Complete => Err(outcome_unknown(&error.message)),
                RowEntryKind::Intent => Err(error),
            };
        }
    };
    // Nothing is and nothing will be in the log.
    PROPOSAL.set(None);
    Err(error)
}

fn propose(command: RowLogCommand) -> Result<Outcome, Unanswered> {
    let explain = |error| no_majority(error, "write a table with a log");
    log_append::append(MetadataCommand::RowLog(command), explain)
}

fn outcome_unknown(why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
        "the outcome of the transaction is not known",
    )
    .detail(why)
    .hint("It will be on every node or on none. Look before you try again.")
}

fn not_applied_locally(why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
        "the log has accepted the transaction, but this node has not applied it",
    )
    .detail(why)
    .hint("It is committed: this node applies it when it can. Look at shardman.logs.")
}
