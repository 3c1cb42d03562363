//! The managed tables that the running statement drops on every node. Any other drop of one is refused.

use pg::transaction;
use std::cell::RefCell;

use pg::compat;
use pgrx::prelude::*;

/// The tables that the running statement may drop, with the transaction and subtransaction it
/// belongs to: an entry left behind by an error is void once these have ended.
struct Permit {
    transaction: pg_sys::LocalTransactionId,
    subtransaction: pg_sys::SubTransactionId,
    rels: Vec<pg_sys::Oid>,
}

thread_local! {
    static PERMIT: RefCell<Option<Permit>> = const { RefCell::new(None) };
}

#[allow(unsafe_code)]
pub fn permit(rels: Vec<pg_sys::Oid>) {
    let subtransaction = transaction::subtransaction_id();
    PERMIT.set(Some(Permit { transaction: compat::local_transaction_id(), subtransaction, rels }));
}

/// Whether the running statement drops this managed table on every node.
#[allow(unsafe_code)]
pub fn is_permitted(rel: pg_sys::Oid) -> bool {
    PERMIT.with_borrow(|permit| {
        permit.as_ref().is_some_and(|permit| {
            // SAFETY: reads the backend's transaction state.
            let is_running = unsafe { pg_sys::SubTransactionIsActive(permit.subtransaction) };
            is_running
                && permit.transaction == compat::local_transaction_id()
                && permit.rels.contains(&rel)
        })
    })
}

/// Ends the permit of the running statement.
pub fn end_permit() {
    PERMIT.set(None);
}
