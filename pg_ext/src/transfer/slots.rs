//! Replication slots, which retain the changes of partitions that are being copied.

use cluster::rebalance::Lsn;
use pg::wait::WaitEvent;
use pg::{Report, compat, locks, query, wait};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use crate::catalog::queries;
use crate::timeouts::SLOT_RELEASE_POLL_INTERVAL;

/// Creates a slot that decodes what is committed from now on. It is temporary until it is usable, so that no error or
/// crash leaves an unusable one behind.
#[allow(unsafe_code)]
pub fn create_slot(name: &str, plugin: &str, is_two_phase: bool) -> Result<(), Report> {
    // SPI is not used: PostgreSQL's function loses the resource owner when it rolls back a subtransaction, which it
    // does after a concurrent catalog change. An enclosing query could then not release its snapshot.
    // SAFETY: the saved memory context and resource owner outlive the call. An error ends the transaction.
    unsafe {
        let (context, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        compat::create_temporary_slot(name, plugin, is_two_phase);
        pg_sys::MemoryContextSwitchTo(context);
        pg_sys::CurrentResourceOwner = owner;
    }
    advance_past_start(name)?;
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
fn advance_past_start(name: &str) -> Result<(), Report> {
    // Decoding saves a snapshot at the record that this writes, and looks where it may begin at the next.
    flush_wal();
    wait_for_running_transactions()?;
    let (name, end) = (quote_literal(name), flush_wal());
    select(&format!("SELECT pg_catalog.pg_replication_slot_advance({name}, '{end}')"))
}

/// Waits for the transactions that have an id by now. The calling one has none, or it would wait for itself.
pub fn wait_for_running_transactions() -> Result<(), Report> {
    let next = pg::transaction::next_xid() as i64;
    // A snapshot lists running transactions only below its xmax, and all from there on may be running.
    let running = queries::look_up_pinned::<Vec<i64>>(
        "SELECT ARRAY(SELECT x::text::int8 FROM pg_snapshot_xip(s) AS x
                      UNION ALL
                      SELECT generate_series(pg_snapshot_xmax(s)::text::int8, $1))
         FROM pg_current_snapshot() AS s",
        &[(next - 1).into()],
    )?;
    for xid in running.into_iter().flatten() {
        locks::wait_for_transaction(pg_sys::TransactionId::from(xid as u32));
    }
    Ok(())
}

/// Flushes all WAL and returns its end. Only flushed WAL is sent, and an idle server would not flush it soon.
#[allow(unsafe_code)]
pub fn flush_wal() -> Lsn {
    // SAFETY: this server is a primary with logical WAL, and `end` is the end of an inserted record.
    unsafe {
        let end = pg_sys::LogStandbySnapshot();
        pg_sys::XLogFlush(end);
        Lsn(end)
    }
}

/// Serializes the changes to the slot and the publication of a move that is over, until the transaction ends.
#[allow(unsafe_code)]
pub fn lock_leftovers() {
    let (class, mode) = (pg_sys::PublicationRelationId, pg_sys::ExclusiveLock as i32);
    // SAFETY: the lock manager takes any OID.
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
        let sql = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = $1::name";
        let Some(Some(reader)) = query::select::<Option<i32>>(sql, &[name.into()])?.pop() else {
            break;
        };
        select(&format!("SELECT pg_catalog.pg_terminate_backend({reader})"))?;
        wait::pause(WaitEvent::Transfer, SLOT_RELEASE_POLL_INTERVAL);
    }
    select(&format!(
        "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
         WHERE slot_name OPERATOR(pg_catalog.=) {literal}"
    ))
}
