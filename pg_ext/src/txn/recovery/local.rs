//! What this server can tell of a transaction from its own state.

use cluster::txn::{
    CoordinatorState, Gid, Incarnation, LocalOutcome, TransactionName, local_outcome,
};
use pg::Report;
use pgrx::prelude::*;
use raft::{RaftState, Request, Response};

use crate::catalog::queries;
use crate::node::incarnation::{current_incarnation, is_inherited, is_remembered};
use crate::node::{log_client, serving};

/// What became of a transaction that this node coordinates.
#[allow(unsafe_code)]
pub fn outcome_here(transaction: TransactionName) -> Result<LocalOutcome, Report> {
    if let Some(outcome) = outcome_of_unrecognised()? {
        return Ok(outcome);
    }
    let incarnation = current_incarnation();
    let remembers_incarnation = transaction.incarnation == incarnation
        || has_decisions_of(transaction.incarnation).map_err(|error| {
            Report::new(
                PgSqlErrorCode::ERRCODE_IO_ERROR,
                "could not read this server's incarnations",
            )
            .detail(error.to_string())
            .hint("Check that the server can read shardman/lives in its data directory.")
        })?;
    // SAFETY: the function reads shared memory. An id that is older than the running
    // ones of its epoch is over, whatever its low 32 bits stand for now.
    let (next_xid, is_running) = unsafe {
        let next = pg::transaction::next_xid();
        let is_recent = next.saturating_sub(transaction.xid) < u64::from(u32::MAX / 2);
        let low = pg_sys::TransactionId::from(transaction.xid as u32);
        (next, is_recent && pg_sys::TransactionIdIsInProgress(low))
    };
    let state = CoordinatorState { incarnation, remembers_incarnation, next_xid, is_running };
    Ok(local_outcome(transaction, state))
}

fn has_decisions_of(incarnation: Incarnation) -> std::io::Result<bool> {
    Ok(is_remembered(incarnation)? || is_inherited(incarnation)?)
}

/// Whether the cluster has recognised this data directory as its node's.
pub fn is_recognised() -> Result<bool, Report> {
    Ok(outcome_of_unrecognised()?.is_none())
}

/// The outcome to report while the cluster has not recognised this data directory: an old copy does not know how its
/// transactions ended.
fn outcome_of_unrecognised() -> Result<Option<LocalOutcome>, Report> {
    if serving::is_confirmed() {
        return Ok(None);
    }
    Ok(match log_client::try_ask(&Request::Status)? {
        Ok(Response::Status(status)) => match status.state {
            RaftState::Fenced(_) => Some(LocalOutcome::Unknown),
            RaftState::Unrecognised => Some(LocalOutcome::InProgress),
            _ => None,
        },
        _ => Some(LocalOutcome::InProgress),
    })
}

/// The parts of distributed transactions that are prepared on this server under a name with `prefix`, with that name.
pub fn prepared_here(prefix: &str) -> Result<Vec<(String, Gid)>, Report> {
    let rows = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT gid FROM pg_catalog.pg_prepared_xacts
         WHERE database OPERATOR(pg_catalog.=) pg_catalog.current_database()
           AND pg_catalog.starts_with(gid, $1)",
        &[prefix.into()],
    )?;
    let texts = rows.into_iter().flatten().flatten();
    Ok(texts.filter_map(|text| Gid::parse(&text).map(|gid| (text, gid))).collect())
}
