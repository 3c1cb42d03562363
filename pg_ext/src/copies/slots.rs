//! Replication slots, which keep the changes of copies' originals.
#![allow(unsafe_code)]

use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::compat;
use crate::report::Report;

/// Between two looks at a session that is about to end.
const PAUSE_MS: i64 = 20;

/// Creates the slot without SPI. PostgreSQL's function loses whose resources are in use
/// when it rolls back a subtransaction, which it does if somebody changes catalogs
/// meanwhile; a query around it could then not give back its snapshot.
pub fn create_slot(name: &str, plugin: &str, is_two_phase: bool) {
    // SAFETY: plain reads and writes of the backend's own variables around a guarded
    // call. An error ends the transaction.
    unsafe {
        let (context, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        compat::create_logical_slot(name, plugin, is_two_phase);
        pg_sys::MemoryContextSwitchTo(context);
        pg_sys::CurrentResourceOwner = owner;
    }
}

/// A move's driver and the sweep both drop the slot and the publication of a move that is over: one
/// at a time, until its transaction ends.
pub fn lock_leftovers() {
    let (class, mode) = (pg_sys::PublicationRelationId, pg_sys::ExclusiveLock as i32);
    // SAFETY: a guarded call that answers to cancel; any OID can be locked.
    unsafe { pg_sys::LockDatabaseObject(class, pg_sys::InvalidOid, 1, mode) }
}

/// Runs a query in a transaction that has to stay without an id: a slot cannot be
/// made in one that writes.
fn select(query: &str) -> Result<(), Report> {
    Ok(Spi::connect(|client| client.select(query, None, &[]).map(drop))?)
}

/// Drops a slot if it is there, together with the session that reads it.
pub fn drop_slot(name: &str) -> Result<(), Report> {
    let literal = quote_literal(name);
    for _ in 0..100 {
        let query = format!(
            "SELECT active_pid FROM pg_catalog.pg_replication_slots
             WHERE slot_name OPERATOR(pg_catalog.=) {literal} AND active_pid IS NOT NULL"
        );
        let reader = Spi::connect(|client| -> Result<Option<i32>, Report> {
            Ok(client.select(&query, None, &[])?.next().and_then(|row| row.get(1).ok().flatten()))
        })?;
        let Some(reader) = reader else { break };
        select(&format!("SELECT pg_catalog.pg_terminate_backend({reader})"))?;
        sleep(PAUSE_MS);
    }
    select(&format!(
        "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
         WHERE slot_name OPERATOR(pg_catalog.=) {literal}"
    ))
}

/// Sleeps; answers to cancel.
pub fn sleep(milliseconds: i64) {
    // SAFETY: this process's latch.
    unsafe {
        let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
        pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, milliseconds, pg_sys::PG_WAIT_EXTENSION);
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
    pgrx::check_for_interrupts!();
}
