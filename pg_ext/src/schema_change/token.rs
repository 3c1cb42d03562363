//! Getting the token from the log, which keeps the line for it.
//!
//! Nothing is locked while a backend stands in line. Its place in shared memory
//! says that it does, so that the deadlock detectors see it wait for the holder.
#![allow(unsafe_code)]

use crate::node::log_client::log_error;
use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::ddl_log::{DdlAnswer, DdlCommand, DdlRefusal, DdlTail, TokenHolder};
use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use cluster::{LogIndex, TokenId};
use pg::Report;
use pgrx::prelude::*;
use raft::{RaftError, Request, Response};

use crate::catalog::registry;
use crate::node::backend_slot::{self, my_place, places};
use crate::node::identity::my_identity;
use crate::node::incarnation::current_incarnation;
use crate::node::log_client;
use crate::node::serving::next_request;

/// A waiting backend asks again after this time: the log forgets the line of a node
/// that was marked down, and without a majority there is no line.
const AGAIN: Duration = Duration::from_secs(3);
/// How often a request is repeated whose outcome is unknown.
const ATTEMPTS: u32 = 3;

thread_local! {
    static IN_LINE: Cell<Option<TokenHolder>> = const { Cell::new(None) };
}

/// Waits for the token, in the order of the requests; answers to cancel and to
/// `lock_timeout`.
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
    // Before anything is asked: what nobody wants is given up.
    want(holder.request, backend_slot::now());
    IN_LINE.set(Some(holder));
    // SAFETY: reads a setting, in milliseconds.
    let limit = u64::try_from(unsafe { pg_sys::LockTimeout }).unwrap_or(0);
    let deadline = (limit > 0).then(|| Instant::now() + Duration::from_millis(limit));
    let granted = loop {
        if let Some(granted) = ask(holder)? {
            break granted;
        }
        if let Some(granted) = wait_in_line(holder, deadline)? {
            break granted;
        }
    };
    IN_LINE.set(None);
    want(holder.request, 0);
    Ok(granted)
}

/// Has the log enter this backend into the line, if it is not there.
fn ask(holder: TokenHolder) -> Result<Option<(TokenId, DdlTail)>, Report> {
    let request = Request::Propose(MetadataCommand::Ddl(DdlCommand::StandInLine { holder }));
    let mut unknown = 0;
    loop {
        return match log_client::try_ask(&request)? {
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
            Err(RaftError::OutcomeUnknown) if unknown < ATTEMPTS => {
                unknown += 1;
                continue;
            }
            Err(error) => Err(no_majority(error)),
        };
    }
}

/// Follows the log for a while.
fn wait_in_line(
    holder: TokenHolder,
    deadline: Option<Instant>,
) -> Result<Option<(TokenId, DdlTail)>, Report> {
    let again = Instant::now() + AGAIN;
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
        match log_client::ask(&Request::WatchDdl { after: seen, limit_ms })? {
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

/// `since` is 0 for the backend that has the token.
fn want(request: u64, since: i64) {
    if let Some(place) = my_place() {
        place.ddl_since.store(since, Ordering::SeqCst);
        place.ddl_request.store(request, Ordering::SeqCst);
    }
}

/// The transaction is over. Raises nothing.
pub fn want_nothing() {
    want(0, 0);
}

/// The transaction, or the part of it that waited, has failed. Raises nothing.
pub fn leave_line() {
    if let Ok(Some(holder)) = IN_LINE.try_with(Cell::take) {
        want_nothing();
        // If this is lost, the node gives back what nobody wants.
        let leave = DdlCommand::LeaveLine { holder };
        log_client::tell(&Request::Propose(MetadataCommand::Ddl(leave)));
    }
}

/// Whether a backend of this server still wants what it asked for. Also called
/// from other threads than PostgreSQL's.
pub fn is_wanted(request: u64) -> bool {
    places().iter().any(|place| place.ddl_request.load(Ordering::SeqCst) == request)
}

fn several_majors(refusal: &DdlRefusal) -> Report {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    Report::new(code, refusal.to_string())
        .hint("Upgrade the servers of all nodes; shardman.health() shows which versions they have.")
}

pub fn unexpected(answer: String) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "the metadata worker gave an unexpected answer",
    )
    .detail(answer)
}

/// The log did not answer.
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
