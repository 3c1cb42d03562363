//! The end of a transaction that changes the schema.
//!
//! The entry is appended at PRE_COMMIT, when all other nodes have prepared and the commit gate is passed. For a
//! complete entry the log's answer is the decision, and nothing may interrupt between it and the local commit. An
//! intent is decided by the local commit: COMMIT and ABORT report to the log, and if that message is lost, this node's
//! DDL queue finds out.

use std::cell::Cell;
use std::panic::AssertUnwindSafe;

use cluster::TokenId;
use cluster::ddl_log::{DdlAnswer, DdlCommand, DdlEntry, DdlRefusal, EntryKind};
use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use pg::transaction::Subtransaction;
use pg::{Report, session};
use pgrx::PgTryBuilder;
use pgrx::prelude::*;
use raft::Request;

use super::transaction::{self, Change, Phase};
use super::{other_work, token};
use crate::node::identity::my_identity;
use crate::node::log_append::{self, Unanswered};
use crate::node::log_client;
use crate::txn::sync_commit::wait;

thread_local! {
    static HOLDS_INTERRUPTS: Cell<bool> = const { Cell::new(false) };
}

/// The token under which the running transaction's parts are to be prepared.
pub fn prepared_under() -> Option<TokenId> {
    transaction::with(|change| change.has_steps().then_some(change.token)).flatten()
}

/// Whether a transaction that is being rolled back may take its prepared parts
/// along. Not if the log may have accepted it: then each node's queue finishes
/// its part as the log says. Raises nothing.
pub fn may_roll_back_prepared() -> bool {
    transaction::with(|change| change.phase != Phase::Asked).unwrap_or(true)
}

/// The transaction callback that decides and ends a schema change. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT};
    match event {
        XACT_EVENT_PRE_COMMIT if prepared_under().is_some() => {
            // SAFETY: PRE_COMMIT may raise, and this frame has nothing to drop.
            unsafe { pg::callback(|| Ok(decide()?)) }
        }
        XACT_EVENT_COMMIT | XACT_EVENT_ABORT => {
            let is_committed = event == XACT_EVENT_COMMIT;
            if HOLDS_INTERRUPTS.replace(false) && is_committed {
                // SAFETY: the count that `decide` has raised; an error would
                // have reset it.
                unsafe { pg_sys::InterruptHoldoffCount -= 1 };
            }
            token::leave_wait_queue();
            if let Some(change) = transaction::end() {
                token::clear_request();
                let _ = pg::quietly(|| {
                    settle(&change, is_committed);
                    Ok(())
                });
            }
        }
        _ => {}
    }
}

/// The subtransaction callback that forgets steps that were rolled back. A frame without destructors.
pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, sub: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        token::leave_wait_queue();
        transaction::subtransaction_aborted(sub.id);
    }
}

/// Appends the transaction's schema change to the metadata log and waits for the answer.
#[allow(unsafe_code)]
fn decide() -> Result<(), Report> {
    let kind = if other_work::is_done() { EntryKind::Intent } else { EntryKind::Complete };
    let asked = match kind {
        EntryKind::Complete => Phase::Asked,
        EntryKind::Intent => Phase::Intended,
    };
    let entry = transaction::with(|change| {
        change.phase = asked;
        let now = session::transaction_start();
        let ended = change.ended_sequences();
        DdlEntry { ended, ..DdlEntry::new(change.token, kind, now, change.steps()) }
    });
    let Some(entry) = entry else { return Ok(()) };
    // An interrupt ends the wait, not what is waited for.
    PgTryBuilder::new(AssertUnwindSafe(|| append(entry, kind)))
        .catch_when(PgSqlErrorCode::ERRCODE_QUERY_CANCELED, |_| {
            Err(outcome_unknown("The wait for the metadata log was interrupted."))
        })
        .execute()?;
    pg::failpoint::reach("ddl-accepted");
    if kind == EntryKind::Complete {
        HOLDS_INTERRUPTS.set(true);
        // SAFETY: as HOLD_INTERRUPTS() does; COMMIT takes it back.
        unsafe { pg_sys::InterruptHoldoffCount += 1 };
    }
    Ok(())
}

fn append(entry: DdlEntry, kind: EntryKind) -> Result<(), Report> {
    let command = MetadataCommand::Ddl(DdlCommand::Append(entry));
    let error = match log_append::append(command, token::no_majority) {
        Ok(Outcome::Ddl(DdlAnswer::Accepted { .. })) => return Ok(()),
        Ok(Outcome::Refused(Refusal::Ddl(refusal))) => refused(refusal),
        Ok(other) => return Err(token::unexpected(format!("{other:?}"))),
        Err(Unanswered::NotAppended(error)) => error,
        Err(Unanswered::MayBeAppended(error)) => {
            return match kind {
                EntryKind::Complete => Err(outcome_unknown(&error.message)),
                EntryKind::Intent => Err(error),
            };
        }
    };
    // Nothing is and nothing will be in the log.
    transaction::with(|change| change.phase = Phase::Working);
    Err(error)
}

fn refused(refusal: DdlRefusal) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "the schema change was refused by the metadata log",
    )
    .detail(format!("Reason: {refusal}."))
    .hint("This node could not renew its DDL lock in time. Retry the transaction.")
}

fn outcome_unknown(why: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
        "the outcome of the schema change is not known",
    )
    .detail(why)
    .hint("It will be on every node or on none. Look before you try again.")
}

/// Reports the transaction's end to the log. If that cannot be sent now, the renewer of the DDL lock and this node's
/// DDL queue find out by themselves.
fn settle(change: &Change, is_committed: bool) {
    let command = match change.phase {
        Phase::Working => {
            let void = change.void_sequences(is_committed);
            DdlCommand::GiveUpToken { token: change.token, void }
        }
        // An accepted entry has released the DDL lock; otherwise no backend wants the lock any more.
        Phase::Asked => return,
        Phase::Intended if is_committed && wait::is_commit_unconfirmed() => return,
        Phase::Intended => {
            pg::failpoint::reach("intent-ended");
            let Ok(identity) = my_identity() else { return };
            DdlCommand::Settle { token: change.token, by: identity.node_id, is_committed }
        }
    };
    log_client::send_without_waiting(&Request::Propose(MetadataCommand::Ddl(command)));
}
