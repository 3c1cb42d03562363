//! Replication slots, which keep the changes of copies' originals.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use cluster::rebalance::Lsn;
use pg::{Report, compat};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::queries;

/// Between two looks at a session that is about to end.
const PAUSE_MS: i64 = 20;

/// Creates a slot that brings what is committed from now on. It is temporary until it is fit for use,
/// so that no error or crash leaves one behind that is not.
pub fn create_slot(name: &str, plugin: &str, is_two_phase: bool) -> Result<(), Report> {
    // Without SPI: PostgreSQL's function loses whose resources are in use when it rolls back a
    // subtransaction, which it does if somebody changes catalogs meanwhile; a query around it could
    // then not give back its snapshot.
    // SAFETY: plain reads and writes of the backend's own variables around a guarded
    // call. An error ends the transaction.
    unsafe {
        let (context, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        compat::create_temporary_slot(name, plugin, is_two_phase);
        pg_sys::MemoryContextSwitchTo(context);
        pg_sys::CurrentResourceOwner = owner;
    }
    leave_beginning_behind(name)?;
    compat::keep_slot(name);
    Ok(())
}

/// Has decoding begin after the WAL in which a new slot has found its start.
///
/// PostgreSQL does not note the catalog changes that a transaction makes while a slot waits for the
/// first time (`SNAPBUILD_BUILDING_SNAPSHOT`). The snapshots that it builds soon afterwards lack them,
/// and it decodes later transactions with those: "could not map filenode" for a new table. This happens
/// again each time that WAL is read. A snapshot that is saved after the start has no such gap, and
/// decoding begins with it once the transactions that ran then are over and confirmed.
fn leave_beginning_behind(name: &str) -> Result<(), Report> {
    // Decoding saves a snapshot at the record that this writes, and looks where it may begin at the next.
    flush_all();
    wait_for_running_transactions()?;
    select(&format!(
        "SELECT pg_catalog.pg_replication_slot_advance({}, '{}')",
        quote_literal(name),
        flush_all()
    ))
}

/// Waits for the transactions that have an id by now. The calling one has none, or it would wait for itself.
pub fn wait_for_running_transactions() -> Result<(), Report> {
    // SAFETY: reads shared memory under PostgreSQL's own lock.
    let next = unsafe { pg_sys::ReadNextFullTransactionId().value } as i64;
    // A snapshot lists running transactions only below its xmax, and all from there on may be running.
    let running = queries::look_up::<Vec<i64>>(
        "SELECT ARRAY(SELECT x::pg_catalog.text::pg_catalog.int8 FROM pg_catalog.pg_snapshot_xip(s) AS x
                      UNION ALL
                      SELECT pg_catalog.generate_series(
                          pg_catalog.pg_snapshot_xmax(s)::pg_catalog.text::pg_catalog.int8, $1))
         FROM pg_catalog.pg_current_snapshot() AS s",
        &[(next - 1).into()],
    )?;
    for xid in running.into_iter().flatten() {
        let (xid, none) = (pg_sys::TransactionId::from(xid as u32), pg_sys::XLTW_Oper::XLTW_None);
        // SAFETY: a guarded wait that answers to cancel and to deadlocks; any id that was assigned will do.
        unsafe { pg_sys::XactLockTableWait(xid, null_mut(), null_mut(), none) };
    }
    Ok(())
}

/// Only WAL that is on disk is sent, and on an idle server nothing else brings it there soon.
pub fn flush_all() -> Lsn {
    // SAFETY: guarded calls on a primary with logical WAL; the first returns the end of a record.
    unsafe {
        let end = pg_sys::LogStandbySnapshot();
        pg_sys::XLogFlush(end);
        Lsn(end)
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
