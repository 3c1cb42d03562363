//! The managed tables that the running statement drops on every node. Any other drop of one is refused.

use pg::transaction;
use pg::txn_local::{InTransaction, TxnLocal};
use pgrx::prelude::*;

/// The tables that the running statement may drop. A permit left behind by an error ends with its subtransaction.
struct Permit {
    subtransaction: pg_sys::SubTransactionId,
    rels: Vec<pg_sys::Oid>,
}

thread_local! {
    static PERMIT: TxnLocal<Option<Permit>> = const { TxnLocal::unset() };
}

/// Lets the running statement drop these managed tables.
pub fn permit(rels: Vec<pg_sys::Oid>) {
    let subtransaction = transaction::subtransaction_id();
    PERMIT.with_current(|permit| *permit = Some(Permit { subtransaction, rels }));
}

/// Whether the running statement drops this managed table on every node.
#[allow(unsafe_code)]
pub fn is_permitted(rel: pg_sys::Oid) -> bool {
    PERMIT.with_current(|permit| {
        permit.as_ref().is_some_and(|permit| {
            // SAFETY: reads the backend's transaction state.
            let is_running = unsafe { pg_sys::SubTransactionIsActive(permit.subtransaction) };
            is_running && permit.rels.contains(&rel)
        })
    })
}

/// Ends the permit of the running statement.
pub fn end_permit() {
    PERMIT.with_current(|permit| *permit = None);
}
