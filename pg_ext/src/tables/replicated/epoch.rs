//! Detects changes of the set of active nodes during a transaction that writes replicated tables.
//!
//! The *epoch* grows with changes of that set. A writing transaction records it when its first writer lock is granted,
//! and sends it with its changes. A node that knows a later epoch refuses its part, at the latest at PREPARE, and the
//! coordinator checks again before it decides: a node that has become active meanwhile would miss the changes, since it
//! waited for writers at a different home node.

use pg::txn_local::{InTransaction, TxnLocal};
use pg::{Report, syscache};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::node::serving;

thread_local! {
    /// The epoch of the transaction that this backend coordinates.
    static WRITING: TxnLocal<Option<u64>> = const { TxnLocal::unset() };
    /// The oldest epoch that this backend has received as a participant.
    static RECEIVED: TxnLocal<Option<u64>> = const { TxnLocal::unset() };
}

/// Records the epoch when writer locks have been granted; fails if earlier locks were granted in another one.
pub fn begin_writing() -> Result<(), Report> {
    let now = registry()?.epoch();
    let first = WRITING.with_current(|epoch| *epoch.get_or_insert(now));
    if first == now { Ok(()) } else { Err(changed()) }
}

/// Takes the epoch of a transaction that blocked writers only to change the set of active nodes itself. It writes
/// nothing that a node could miss.
pub fn end_writing() -> Option<u64> {
    WRITING.with_current(Option::take)
}

/// The epoch to send with changes.
pub fn to_send() -> Result<u64, Report> {
    match WRITING.with_current(|epoch| *epoch) {
        Some(epoch) => Ok(epoch),
        None => Ok(registry()?.epoch()),
    }
}

/// Checks the epoch on the coordinator, before the commit is decided.
pub fn check_before_decision() -> Result<(), Report> {
    check(WRITING.with_current(|epoch| *epoch))
}

/// Records and checks the epoch that came with changes.
pub fn receive(epoch: u64) -> Result<(), Report> {
    let oldest = RECEIVED.with_current(|it| *it.insert(it.unwrap_or(epoch).min(epoch)));
    check(Some(oldest))
}

/// Checks the epoch before this node's part is prepared. A node that was stalled may have been marked down: it prepares
/// nothing before a majority has confirmed that it was not.
pub fn check_before_prepare() -> Result<(), Report> {
    let received = RECEIVED.with_current(|epoch| *epoch);
    if received.is_some() && !serving::is_serving() {
        serving::wait_until_served()?;
    }
    check(received)
}

fn check(epoch: Option<u64>) -> Result<(), Report> {
    let Some(epoch) = epoch else { return Ok(()) };
    syscache::accept_invalidations();
    if registry()?.epoch().max(serving::log_epoch().0) > epoch { Err(changed()) } else { Ok(()) }
}

fn changed() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "the nodes that keep replicated tables have changed",
    )
    .detail("A node was marked down, has come back, joined or left since the transaction began to write them.")
    .hint("Retry the transaction.")
}
