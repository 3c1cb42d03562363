//! What a gateway's clients may use only on the *first node*, the one with the lowest id.
//!
//! Each node has its own ordinary tables, notifications, large objects, built-in advisory locks and OIDs of types. A
//! client that met those of several nodes would get wrong answers. So the first node reports their use, and the gateway
//! sends it all transactions that begin like that one. Other nodes report it too, and refuse.

use std::cell::Cell;

use cluster::NodeId;
use cluster::gateway::CONFINED;
use pg::Report;
use pgrx::prelude::*;

use super::node_session::report_status;
use crate::catalog::own_work::is_own_work;
use crate::catalog::{database, registry};
use crate::node::identity::my_identity;
use crate::settings;

/// What the running transaction has done.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Nothing,
    Allowed,
    /// It needs this other node.
    Refused(NodeId),
}

thread_local! {
    static USE: Cell<Use> = const { Cell::new(Use::Nothing) };
}

/// Has the next transaction be checked and reported anew.
pub fn forget_transaction() {
    USE.set(Use::Nothing);
}

/// Whether the client of this backend is a gateway. Raises nothing.
pub fn is_gateway_session() -> bool {
    // Parallel workers have the settings of their leader.
    settings::is_gateway() && pg::session::backend_type() == pg_sys::BackendType::B_BACKEND
}

/// Whether what runs now is the work of a gateway's client, and is not known to need the first node already.
pub fn is_to_be_checked() -> bool {
    is_gateway_session()
        && USE.get() != Use::Allowed
        && !is_own_work()
        && database::in_cluster_database()
}

/// Reports that the transaction of a gateway uses `what`, and refuses that unless this is the first node.
pub fn require_first_node(what: &str) -> Result<(), Report> {
    if !is_to_be_checked() {
        return Ok(());
    }
    // The name of a table need not be valid in the client's encoding.
    report_status(CONFINED, &what.replace(|it: char| !it.is_ascii(), "?"));
    let first = registry()?.members().iter().find(|it| !it.is_witness).map(|it| it.id);
    match first {
        Some(first) if first != my_identity()?.node_id => {
            USE.set(Use::Refused(first));
            Err(refusal(what, first))
        }
        _ => {
            USE.set(Use::Allowed);
            Ok(())
        }
    }
}

fn refusal(what: &str, first: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("a transaction through a gateway can use {what} only on node {first}"),
    )
    .detail("The gateway has sent this transaction to another node.")
    .hint("Run the transaction again. The gateway now sends it to that node, if that is up.")
}

/// The transaction callback, which fails a transaction that has caught its refusal. A frame without destructors.
///
/// # Safety
/// PostgreSQL is calling its transaction callbacks.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_PRE_COMMIT};
    match (event, USE.get()) {
        // SAFETY: this event may raise, and this frame has nothing to drop.
        (XACT_EVENT_PRE_COMMIT, Use::Refused(first)) => unsafe {
            pg::callback(|| Err(refusal("what it was refused earlier", first).into()))
        },
        (XACT_EVENT_ABORT, Use::Refused(_)) => forget_transaction(),
        _ => {}
    }
}
