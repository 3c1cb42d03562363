//! The steps at the end of transactions and subtransactions, in their order.
//!
//! PostgreSQL calls one function of ours for each, at PRE_COMMIT, COMMIT, ABORT and so on. At PRE_COMMIT
//! an error ends the transaction, and what comes later is not called; afterwards nothing may fail.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ptr::null_mut;

use fdw::node_statement;
use pg::error_context;
use pg::transaction::Subtransaction;
use pgrx::pg_sys::{self, SubTransactionId, SubXactEvent, XactEvent};

use super::hooks;
use crate::ddl::common::cached_keys;
use crate::ha::replicas;
use crate::rpc::{call_session, effective_user, first_node, node_session};
use crate::schema_change;
use crate::tables::triggers::postponed::participant;
use crate::tables::{references, replicated, row_log, sequence, triggers, unique};
use crate::txn::sync_commit::{catalog_locks, wait};
use crate::txn::{advisory, gate, held_cursors, postmaster_death, snapshot, statement_snapshot};

/// A step may raise an error that jumps over its caller's frame.
type Step = unsafe fn(XactEvent::Type);
type SubtransactionStep = unsafe fn(SubXactEvent::Type, Subtransaction);

const AT_TRANSACTION: [Step; 28] = [
    // Flushes what deferred triggers have recorded for unique keys, before any other step reads it.
    unique::at_transaction,
    // Flushes what was recorded for foreign keys, then checks the deferred ones on other nodes.
    references::at_transaction,
    participant::at_transaction,
    // The user's code has run by now, and nothing is prepared.
    call_session::at_transaction,
    first_node::at_transaction,
    // These two may add steps to a schema change; all rows are written by now.
    row_log::before_commit,
    replicas::copy_before_commit,
    hooks::at_transaction,
    sequence::at_transaction,
    statement_snapshot::at_transaction,
    // Refuses what the isolation level does not allow, before anything is prepared.
    snapshot::at_transaction,
    // Refuses a user's PREPARE TRANSACTION that a failover would lose.
    replicas::check_prepare,
    // Refuses a commit whose advisory lock is lost. All writes are done, and nothing is prepared.
    advisory::at_transaction,
    // After the commit, waits for the followers: what is sent to others next must survive a failover.
    wait::at_transaction,
    // Prepares the parts on other nodes; after the commit, the second phase.
    fdw::at_transaction,
    node_statement::at_transaction,
    // Enters the gate when all parts are prepared, and leaves it after the second phase.
    gate::at_transaction,
    // It is known by now whether other nodes depend on this commit.
    catalog_locks::at_transaction,
    // The answer of the metadata log decides: from here on nothing may fail.
    schema_change::at_transaction,
    row_log::at_transaction,
    triggers::at_transaction,
    held_cursors::at_transaction,
    cached_keys::at_transaction,
    error_context::at_transaction,
    // The effective user is reset after all work for that user.
    node_session::at_transaction,
    effective_user::at_transaction,
    postmaster_death::at_transaction,
    // Defers cancels, so nothing that waits may come behind it.
    wait::before_record,
];

const AT_SUBTRANSACTION: [SubtransactionStep; 16] = [
    call_session::at_subtransaction,
    snapshot::at_subtransaction,
    advisory::at_subtransaction,
    hooks::at_subtransaction,
    replicated::at_subtransaction,
    sequence::at_subtransaction,
    fdw::at_subtransaction,
    node_statement::at_subtransaction,
    schema_change::at_subtransaction,
    row_log::at_subtransaction,
    triggers::at_subtransaction,
    participant::at_subtransaction,
    unique::at_subtransaction,
    references::at_subtransaction,
    cached_keys::at_subtransaction,
    error_context::at_subtransaction,
];

/// Registers both callbacks. Called once, while the library is preloaded.
pub fn init() {
    // SAFETY: plain functions that live as long as the process.
    unsafe {
        pg_sys::RegisterXactCallback(Some(at_transaction), null_mut());
        pg_sys::RegisterSubXactCallback(Some(at_subtransaction), null_mut());
    }
}

/// Runs [`AT_TRANSACTION`]. A frame without destructors.
unsafe extern "C-unwind" fn at_transaction(event: XactEvent::Type, _: *mut c_void) {
    for step in &AT_TRANSACTION {
        // SAFETY: PostgreSQL has announced the event, and this frame has no destructors.
        unsafe { step(event) }
    }
}

/// Runs [`AT_SUBTRANSACTION`]. A frame without destructors.
unsafe extern "C-unwind" fn at_subtransaction(
    event: SubXactEvent::Type,
    id: SubTransactionId,
    parent: SubTransactionId,
    _: *mut c_void,
) {
    for step in &AT_SUBTRANSACTION {
        // SAFETY: PostgreSQL has announced the event, and this frame has no destructors.
        unsafe { step(event, Subtransaction { id, parent }) }
    }
}
