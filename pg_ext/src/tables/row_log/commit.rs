//! The end of a transaction that wrote tables with logs.
//!
//! Its changes are appended as the last thing before the local commit. If it did
//! nothing else, the log's answer decides: from there on interrupts are held and
//! nothing may fail. It commits here when all entries before its own are
//! applied; without waiting for its WAL, since the log is on disk at a majority,
//! and after a crash brings the change about again. Otherwise the local commit
//! decides, and tells the log.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ffi::c_void;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use cluster::row_log::{
    Bytes, PIECE_BYTES, RowEntry, RowEntryKind, RowLogAnswer, RowLogCommand, RowLogId,
    RowLogPosition, RowPart,
};
use cluster::txn::TransactionName;
use pg::Report;
use pg::wait::pause;
use pgrx::PgTryBuilder;
use pgrx::prelude::*;
use raft::{RaftError, Request, Response};

use super::refusal::{no_majority, refused, unexpected};
use super::{buffer, position, progress};
use crate::node::backend_slot::my_place;
use crate::node::identity::my_identity;
use crate::node::incarnation::current_incarnation;
use crate::node::log_client;
use crate::schema_change::other_than_logs;
use crate::txn::sync_commit::wait;

/// How long to ask again for an answer that was lost, and how long to wait for
/// the entries before this one.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Before asking again: a worker that is being started refuses at once.
const AGAIN: Duration = Duration::from_millis(50);

/// What was asked of the log.
struct Asked {
    transaction: TransactionName,
    kind: RowEntryKind,
    /// Once it was accepted.
    positions: Vec<(RowLogId, RowLogPosition)>,
}

thread_local! {
    static ASKED: RefCell<Option<Asked>> = const { RefCell::new(None) };
    static HOLDS_INTERRUPTS: Cell<bool> = const { Cell::new(false) };
    /// The setting that this transaction had before.
    static SYNCHRONOUS_COMMIT: Cell<Option<i32>> = const { Cell::new(None) };
}

/// A plain-old frame.
pub unsafe extern "C-unwind" fn at_transaction(event: pg_sys::XactEvent::Type, _: *mut c_void) {
    use pg_sys::XactEvent::*;
    match event {
        XACT_EVENT_PRE_COMMIT if !buffer::is_empty() => {
            // SAFETY: PRE_COMMIT may raise, and this frame has nothing to drop.
            unsafe { pg::callback(|| Ok(decide()?)) }
        }
        XACT_EVENT_PRE_PREPARE if !buffer::is_empty() => {
            // SAFETY: as above.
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
            if let Some(place) = my_place() {
                place.asked_log.store(0, Ordering::Release);
            }
            let asked = ASKED.try_with(|asked| asked.try_borrow_mut().ok()?.take());
            if let Some(asked) = asked.ok().flatten() {
                let _ = pg::quietly(|| {
                    end(&asked, is_committed);
                    Ok(())
                });
            }
            buffer::forget();
        }
        _ => {}
    }
}

/// A plain-old frame.
pub unsafe extern "C-unwind" fn at_subtransaction(
    event: pg_sys::SubXactEvent::Type,
    aborted: pg_sys::SubTransactionId,
    _parent: pg_sys::SubTransactionId,
    _: *mut c_void,
) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        buffer::roll_back_to(aborted);
    }
}

fn not_prepared() -> Report {
    Report::not_supported(
        "cannot PREPARE a transaction that has written or locked rows of a table with a log",
    )
    .hint("Use COMMIT: it is atomic on all nodes.")
}

/// Tells other processes of this node what is committed, and the log how an
/// intent ended. What cannot be sent now the applier of the log finds out.
fn end(asked: &Asked, is_committed: bool) {
    if is_committed {
        for (log, position) in &asked.positions {
            progress::advance(*log, *position);
        }
    }
    if asked.kind == RowEntryKind::Intent && !(is_committed && wait::is_unsure()) {
        let (transaction, by) = (asked.transaction, asked.transaction.coordinator);
        let settle = RowLogCommand::Settle { transaction, by, is_committed };
        log_client::tell(&Request::Propose(MetadataCommand::RowLog(settle)));
    }
}

/// Appends what was done, waits for the answer, and for this transaction's turn.
fn decide() -> Result<(), Report> {
    let is_mixed = other_than_logs::is_done();
    let kind = if is_mixed { RowEntryKind::Intent } else { RowEntryKind::Complete };
    if is_mixed {
        wait::wait_for_standby();
    }
    let transaction = TransactionName {
        coordinator: my_identity()?.node_id,
        incarnation: current_incarnation(),
        // SAFETY: it has written rows; guarded.
        xid: unsafe { pg_sys::GetTopFullTransactionId() }.value,
    };
    let mut entry = RowEntry { transaction, kind, parts: buffer::parts() };
    if entry.size() > PIECE_BYTES {
        // Nothing is decided yet: an error on the way, or a cancel, is one like any.
        entry.parts.iter_mut().try_for_each(|part| bring(transaction, Arc::make_mut(part)))?;
    }
    ASKED.set(Some(Asked { transaction, kind, positions: Vec::new() }));
    if let Some(place) = my_place() {
        place.asked_log.store(1, Ordering::Release);
    }
    let request = Request::Propose(MetadataCommand::RowLog(RowLogCommand::Append(entry)));
    // An interrupt ends the wait, not what is waited for.
    let positions = PgTryBuilder::new(AssertUnwindSafe(|| append(&request, kind)))
        .catch_when(PgSqlErrorCode::ERRCODE_QUERY_CANCELED, |error| match kind {
            RowEntryKind::Complete => {
                Err(outcome_unknown("The wait for the log's answer was interrupted."))
            }
            RowEntryKind::Intent => error.rethrow(),
        })
        .execute()?;
    ASKED.with_borrow_mut(|asked| {
        if let Some(asked) = asked {
            asked.positions.clone_from(&positions);
        }
    });
    if kind == RowEntryKind::Intent {
        return take_turn(&positions);
    }
    HOLDS_INTERRUPTS.set(true);
    // SAFETY: as HOLD_INTERRUPTS() does; COMMIT takes it back.
    unsafe { pg_sys::InterruptHoldoffCount += 1 };
    PgTryBuilder::new(AssertUnwindSafe(|| take_turn(&positions)))
        .catch_others(|_| Err(not_here("This node could not enter it.")))
        .execute()
        .map_err(|report| not_here(&report.message))?;
    // SAFETY: the backend's own variable, put back at the transaction's end.
    unsafe {
        SYNCHRONOUS_COMMIT.set(Some(pg_sys::synchronous_commit));
        pg_sys::synchronous_commit = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_OFF as i32;
    }
    Ok(())
}

/// Has the log take the changes of a large part in before the entry.
fn bring(transaction: TransactionName, part: &mut RowPart) -> Result<(), Report> {
    let deadline = Instant::now() + TIMEOUT;
    let changes = std::mem::take(&mut part.changes.0);
    for piece in changes.chunks(PIECE_BYTES) {
        let (log, number) = (part.log, part.pieces);
        let changes = Bytes(piece.to_vec());
        let bring = RowLogCommand::Bring { transaction, log, number, changes };
        let request = Request::Propose(MetadataCommand::RowLog(bring));
        loop {
            match log_client::try_ask(&request)? {
                Ok(Response::Proposed { outcome: Outcome::Applied, .. }) => break,
                Ok(Response::Proposed {
                    outcome: Outcome::Refused(Refusal::RowLog(why)), ..
                }) => {
                    return Err(refused(why));
                }
                Ok(other) => return Err(unexpected(other)),
                // The same piece may come twice.
                Err(RaftError::OutcomeUnknown) if Instant::now() < deadline => {
                    check_for_interrupts!();
                }
                Err(error) => return Err(no_majority(error, "write a table with a log")),
            }
        }
        part.pieces += 1;
    }
    Ok(())
}

/// Waits until all entries before this transaction's are applied here, and notes
/// that it brings its own about.
fn take_turn(positions: &[(RowLogId, RowLogPosition)]) -> Result<(), Report> {
    for (log, at) in positions {
        if !progress::wait_for(*log, at.previous(), TIMEOUT) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
                format!(
                    "timed out while waiting for this node to apply log entry {}",
                    at.previous()
                ),
            )
            .hint("Look at shardman.logs."));
        }
    }
    positions.iter().try_for_each(|(log, at)| position::note(*log, *at))
}

fn append(
    request: &Request,
    kind: RowEntryKind,
) -> Result<Vec<(RowLogId, RowLogPosition)>, Report> {
    let deadline = Instant::now() + TIMEOUT;
    let mut may_be_in = false;
    loop {
        let error = match log_client::try_ask(request) {
            Ok(Ok(Response::Proposed { outcome, .. })) => match outcome {
                Outcome::RowLog(RowLogAnswer::Accepted { positions }) => return Ok(positions),
                Outcome::Refused(Refusal::RowLog(refusal)) => {
                    // Nothing is and nothing will be in the log.
                    ASKED.set(None);
                    return Err(refused(refusal));
                }
                other => return Err(unexpected(other)),
            },
            Ok(Ok(other)) => return Err(unexpected(other)),
            Ok(Err(error)) => {
                may_be_in |= matches!(error, RaftError::OutcomeUnknown);
                no_majority(error, "write a table with a log")
            }
            // The worker is being started anew; what it did is not known.
            Err(report) => {
                may_be_in = true;
                report
            }
        };
        if !may_be_in {
            // Nothing was appended, and nothing will be.
            ASKED.set(None);
            return Err(error);
        }
        if Instant::now() > deadline {
            return match kind {
                RowEntryKind::Complete => Err(outcome_unknown(&error.message)),
                RowEntryKind::Intent => Err(error),
            };
        }
        pause(AGAIN);
    }
}

fn outcome_unknown(why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
        "the outcome of the transaction is not known",
    )
    .detail(why)
    .hint("It will be on every node or on none. Look before you try again.")
}

fn not_here(why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
        "the log has accepted the transaction, but this node has not applied it",
    )
    .detail(why)
    .hint("It is committed: this node applies it when it can. Look at shardman.logs.")
}
