//! Requests the DDL lock and its fencing token from the metadata log, which keeps the wait queue.
//!
//! Nothing is locked while a backend waits. Its slot in shared memory shows the wait to the deadlock detectors.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::ddl_log::{DdlAnswer, DdlCommand, DdlRefusal, DdlTail, TokenHolder};
use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use cluster::{LogIndex, TokenId};
use pg::Report;
use pg::wait::WaitEvent;
use pgrx::prelude::*;
use raft::{RaftError, Request, Response};

use crate::catalog::registry;
use crate::node::backend_slot::{self, backend_slots, my_backend_slot};
use crate::node::identity::my_identity;
use crate::node::incarnation::current_incarnation;
use crate::node::log_client::{self, log_error};
use crate::node::serving::next_request;
use crate::timeouts::DDL_LOCK_REQUEST_INTERVAL;

thread_local! {
    static WAITING_AS: Cell<Option<TokenHolder>> = const { Cell::new(None) };
}

/// Waits for the DDL lock, which is granted in the order of the requests. Obeys cancel and `lock_timeout`.
#[allow(unsafe_code)]
pub fn take() -> Result<(TokenId, DdlTail), Report> {
    let node = my_identity()?.node_id;
    if registry()?.member(node).is_some_and(|member| member.is_witness) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this node is a witness: it holds no tables of the cluster",
        )
        .hint("Connect to another node; shardman.nodes shows where each is reached."));
    }
    let holder = TokenHolder { node, incarnation: current_incarnation(), request: next_request() };
    // Published first, because a lock that no backend wants is released.
    publish_request(holder.request, backend_slot::now());
    WAITING_AS.set(Some(holder));
    // SAFETY: only this backend's main thread writes the setting, which is in milliseconds.
    let limit = u64::try_from(unsafe { pg_sys::LockTimeout }).unwrap_or(0);
    let deadline = (limit > 0).then(|| Instant::now() + Duration::from_millis(limit));
    let granted = loop {
        if let Some(granted) = request_lock(holder)? {
            break granted;
        }
        if let Some(granted) = wait_for_grant(holder, deadline)? {
            break granted;
        }
    };
    WAITING_AS.set(None);
    publish_request(holder.request, 0);
    Ok(granted)
}

/// Has the log add this backend to the wait queue, unless it is there. Returns the token if the lock is granted.
fn request_lock(holder: TokenHolder) -> Result<Option<(TokenId, DdlTail)>, Report> {
    let request = Request::Propose(MetadataCommand::Ddl(DdlCommand::StandInLine { holder }));
    match log_client::try_ask(&request)? {
        Ok(Response::Proposed { outcome, .. }) => match outcome {
            Outcome::Ddl(DdlAnswer::Granted { token, after }) => Ok(Some((token, after))),
            Outcome::Ddl(DdlAnswer::InLine) => Ok(None),
            Outcome::Refused(Refusal::Ddl(refusal @ DdlRefusal::SeveralMajors { .. })) => {
                Err(several_majors(&refusal))
            }
            Outcome::Refused(refusal) => Err(unexpected(refusal.to_string())),
            other => Err(unexpected(format!("{other:?}"))),
        },
        Ok(other) => Err(unexpected(format!("{other:?}"))),
        // The lock is given up with the transaction, whether or not it was granted.
        Err(RaftError::OutcomeUnknown) => Err(no_majority(RaftError::NoLeader)),
        Err(error) => Err(no_majority(error)),
    }
}

/// Watches the log until the lock is granted; `None` when it is time to repeat the request.
fn wait_for_grant(
    holder: TokenHolder,
    deadline: Option<Instant>,
) -> Result<Option<(TokenId, DdlTail)>, Report> {
    let again = Instant::now() + DDL_LOCK_REQUEST_INTERVAL;
    let mut seen = LogIndex(0);
    loop {
        let now = Instant::now();
        if deadline.is_some_and(|deadline| deadline <= now) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                "canceling statement due to lock timeout",
            )
            .detail("Another transaction changes the schema."));
        }
        if again <= now {
            return Ok(None);
        }
        let until = deadline.map_or(again, |deadline| deadline.min(again));
        let limit_ms = until.saturating_duration_since(now).as_millis() as u64 + 1;
        match log_client::ask_showing(
            WaitEvent::DdlLock,
            &Request::WatchDdl { after: seen, limit_ms },
        )? {
            Response::Ddl(view) => {
                if let Some(token) = view.token.filter(|token| token.holder == holder) {
                    return Ok(Some((token.id, view.tail)));
                }
                seen = view.index;
            }
            other => return Err(unexpected(format!("{other:?}"))),
        }
    }
}

/// Publishes this backend's request in its slot. `since` is 0 once it holds the DDL lock.
fn publish_request(request: u64, since: i64) {
    if let Some(slot) = my_backend_slot() {
        slot.ddl_since.store(since, Ordering::SeqCst);
        slot.ddl_request.store(request, Ordering::SeqCst);
    }
}

/// Clears this backend's request for the DDL lock, at the end of a transaction. Raises nothing.
pub fn clear_request() {
    publish_request(0, 0);
}

/// Leaves the wait queue after the waiting transaction or subtransaction has failed. Raises nothing.
pub fn leave_wait_queue() {
    if let Ok(Some(holder)) = WAITING_AS.try_with(Cell::take) {
        clear_request();
        // If this message is lost, the node releases the lock when it finds that no backend wants it.
        let leave = DdlCommand::LeaveLine { holder };
        log_client::send_without_waiting(&Request::Propose(MetadataCommand::Ddl(leave)));
    }
}

/// Whether a backend of this server still wants what it asked for. Also called
/// from other threads than PostgreSQL's.
pub fn is_wanted(request: u64) -> bool {
    backend_slots().iter().any(|slot| slot.ddl_request.load(Ordering::SeqCst) == request)
}

fn several_majors(refusal: &DdlRefusal) -> Report {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    Report::new(code, refusal.to_string())
        .hint("Upgrade the servers of all nodes; shardman.health() shows which versions they have.")
}

/// The error for an answer of the metadata worker that does not fit the request.
pub fn unexpected(answer: String) -> Report {
    log_client::unexpected_answer().detail(answer)
}

/// The error for a schema change to which the metadata log did not answer.
pub fn no_majority(error: RaftError) -> Report {
    match error {
        RaftError::NoLeader
        | RaftError::NotLeader
        | RaftError::Unrecognised { .. }
        | RaftError::Timeout { .. } => Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "cannot change the schema without a majority of the nodes",
        )
        .detail(format!("The metadata log did not answer: {error}."))
        .hint("Retry when a majority of the voters is up and can be reached from this node."),
        other => log_error(other),
    }
}
