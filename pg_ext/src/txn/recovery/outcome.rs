//! What this node answers when another one asks for a transaction's outcome.

use cluster::txn::{Answer, Gid, LocalOutcome};
use pg::Report;
use pgrx::prelude::*;

use super::decision::{decision_of, promise_abort};
use super::failover::decided_by_failover;
use super::local::{is_recognised, outcome_here};
use crate::catalog::queries;
use crate::node::identity::my_identity;
use crate::node::serving;
use crate::timeouts::OUTCOME_FLUSH_TIMEOUT;
use crate::txn::sync_commit::wait;

/// How long a promise waits for a PREPARE that is under way.
const PROMISE_LOCK_TIMEOUT: &str = "1s";

/// This node's answer about a transaction. Before it answers "aborted", the running transaction makes sure of that.
pub fn answer(gid: &Gid) -> Result<Answer, Report> {
    let me = my_identity()?.node_id;
    if gid.transaction.coordinator == me {
        return as_coordinator(gid);
    }
    if let Some(answer) = decided(gid)? {
        return Ok(answer);
    }
    if let Some(answer) = after_failover(gid)? {
        return Ok(answer);
    }
    if is_prepared_here(gid)? {
        return Ok(Answer::Prepared);
    }
    // An old copy of this node's server lacks parts that the node has prepared or committed.
    if !gid.participants.contains(&me) || !is_recognised()? {
        return Ok(Answer::Unknown);
    }
    Spi::run(&format!("SET LOCAL lock_timeout = '{PROMISE_LOCK_TIMEOUT}'"))?;
    promise_abort(gid)?;
    Ok(decided(gid)?.unwrap_or(Answer::Unknown))
}

/// The transaction's end is checked before its row: otherwise a commit in between would look like an abort.
fn as_coordinator(gid: &Gid) -> Result<Answer, Report> {
    let outcome = outcome_here(gid.transaction)?;
    let is_committed = decision_of(gid.transaction)?.is_some();
    // A failover would undo a commit that the followers lack.
    if is_committed && !wait::wait_for_followers(OUTCOME_FLUSH_TIMEOUT)? {
        return Ok(Answer::Prepared);
    }
    // Asked last: this node stops waiting for its followers when it learns of its failover.
    if let Some(answer) = after_failover(gid)? {
        return Ok(answer);
    }
    Ok(match (outcome, is_committed) {
        (LocalOutcome::InProgress, _) => Answer::Prepared,
        (_, true) => Answer::Committed,
        (LocalOutcome::Over, false) => Answer::Aborted,
        (LocalOutcome::Unknown, false) => Answer::Unknown,
    })
}

fn after_failover(gid: &Gid) -> Result<Option<Answer>, Report> {
    if !serving::is_confirmed() {
        return Ok(None);
    }
    let answer = |is_committed| if is_committed { Answer::Committed } else { Answer::Aborted };
    Ok(decided_by_failover(gid)?.map(answer))
}

fn decided(gid: &Gid) -> Result<Option<Answer>, Report> {
    let answer = |is_commit| if is_commit { Answer::Committed } else { Answer::Aborted };
    Ok(decision_of(gid.transaction)?.map(|decision| answer(decision.is_commit)))
}

fn is_prepared_here(gid: &Gid) -> Result<bool, Report> {
    let transaction = gid.transaction;
    let prefix = format!(
        "sc_{}_{}_{}_",
        transaction.coordinator, transaction.incarnation.0, transaction.xid
    );
    Ok(!prepared_here(&prefix)?.is_empty())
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
