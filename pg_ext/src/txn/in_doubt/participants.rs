//! The participants in doubt on this node.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::txn::{Gid, IN_DOUBT_AFTER, next_check_after};
use pg::rows::{parse_all, parse_first};
use pg::{Report, clock, session, transaction};
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::txn::gate;

/// A prepared transaction that may have been decided long ago.
pub struct InDoubt {
    /// The name under which the transaction was prepared.
    pub gid: String,
    /// The transaction's id on this node.
    pub xid: pg_sys::TransactionId,
}

/// Whether a check for participants in doubt is due.
pub fn is_check_due() -> bool {
    gate::in_doubt_checks()
        .is_some_and(|checks| checks.next.load(Ordering::Acquire) <= clock::now())
}

/// Whether a snapshot of the client's statement may be older than the check that found nothing more in doubt: what
/// ended just before that check is not in it.
pub fn began_before_last_check() -> bool {
    let began = transaction::statement_start();
    gate::in_doubt_checks().is_some_and(|checks| began <= checks.last.load(Ordering::Relaxed))
}

/// The participants in doubt that hold a lock for writing on one of the relations or their partitions.
/// `snapshot_is_fixed`: what was prepared after this transaction began is of no concern to it.
pub fn in_doubt_on(
    relations: &[pg_sys::Oid],
    snapshot_is_fixed: bool,
) -> Result<Vec<InDoubt>, Report> {
    let inherited_before = inherited_before();
    if !is_any_in_doubt(inherited_before)? {
        return Ok(Vec::new());
    }
    prepared_on(relations, snapshot_is_fixed, IN_DOUBT_AFTER, inherited_before)
}

/// The transaction id before which participants are in doubt whatever their age, because the clock of a former primary
/// may have stamped them. `None` once a check has found none.
fn inherited_before() -> Option<u32> {
    let checks = gate::in_doubt_checks().filter(|it| it.next.load(Ordering::Acquire) == 0)?;
    let next = transaction::next_xid();
    let first = checks.first_xid.compare_exchange(0, next, Ordering::AcqRel, Ordering::Acquire);
    Some(first.err().unwrap_or(next) as u32)
}

/// Participants that have been prepared for at least `age` and hold a lock for writing on one of the relations or their
/// partitions; with `before_us` those that were so when this transaction began. Those with an id before
/// `inherited_before` count regardless of their time.
pub fn prepared_on(
    relations: &[pg_sys::Oid],
    before_us: bool,
    age: Duration,
    inherited_before: Option<u32>,
) -> Result<Vec<InDoubt>, Report> {
    let rows = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT DISTINCT p.gid, p.transaction
         FROM pg_catalog.pg_prepared_xacts AS p, pg_catalog.pg_locks AS own, pg_catalog.pg_locks AS l
         WHERE p.database OPERATOR(pg_catalog.=) pg_catalog.current_database()
           AND p.gid OPERATOR(pg_catalog.~) '^s[cd]_'
           AND (pg_catalog.age(p.transaction) OPERATOR(pg_catalog.>) pg_catalog.age($4::pg_catalog.xid)
                OR (NOT $2 OR p.prepared OPERATOR(pg_catalog.<) pg_catalog.transaction_timestamp())
                   AND p.prepared OPERATOR(pg_catalog.<=) (pg_catalog.clock_timestamp()
                       OPERATOR(pg_catalog.-) pg_catalog.make_interval(secs => $3)))
           AND own.pid IS NULL AND own.locktype OPERATOR(pg_catalog.=) 'transactionid'
           AND own.transactionid OPERATOR(pg_catalog.=) p.transaction
           AND l.pid IS NULL AND l.locktype OPERATOR(pg_catalog.=) 'relation'
           AND l.virtualtransaction OPERATOR(pg_catalog.=) own.virtualtransaction
           AND l.mode OPERATOR(pg_catalog.<>) 'AccessShareLock'
           AND l.relation OPERATOR(pg_catalog.=) ANY ($1)",
        &[with_partitions(relations)?.into(), before_us.into(), age.as_secs_f64().into(), inherited_before.map(|xid| xid.to_string()).into()],
    )?;
    let rows = parse_all::<(String, u32)>(&rows)?;
    Ok(rows.into_iter().map(|(gid, xid)| InDoubt { gid, xid: xid.into() }).collect())
}

/// The relations and their partitions.
pub fn with_partitions(relations: &[pg_sys::Oid]) -> Result<Vec<pg_sys::Oid>, Report> {
    let rows = queries::read_latest(
        pg_sys::InheritsRelationId,
        "SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent OPERATOR(pg_catalog.=) ANY ($1)",
        &[relations.to_vec().into()],
    )?;
    Ok([relations, &parse_all(&rows)?].concat())
}

/// The locks for writing of a prepared transaction, if it is a participant in doubt: its id, the relation, and when it
/// was prepared. An inherited one counts as prepared in the year 2000.
pub fn locks_if_in_doubt(
    gid: &str,
) -> Result<Vec<(u32, pg_sys::Oid, pg_sys::TimestampTz)>, Report> {
    if !is_check_due() || Gid::parse(gid).is_none() || session::is_standby() {
        return Ok(Vec::new());
    }
    let inherited_before = inherited_before();
    if !is_any_in_doubt(inherited_before)? {
        return Ok(Vec::new());
    }
    // Only functions are read, because the transaction itself may have locked any relation.
    let rows = queries::read_latest(
        pg_sys::RelationRelationId,
        "WITH locks AS (SELECT * FROM pg_catalog.pg_lock_status() WHERE pid IS NULL)
         SELECT DISTINCT p.transaction, l.relation, CASE WHEN is_inherited THEN 0
                ELSE (pg_catalog.extract('epoch', p.prepared OPERATOR(pg_catalog.-) '2000-01-01 00:00+00'::pg_catalog.timestamptz)
                      OPERATOR(pg_catalog.*) 1000000)::pg_catalog.int8 END
         FROM pg_catalog.pg_prepared_xact() AS p, locks AS own, locks AS l,
              LATERAL (SELECT pg_catalog.age(p.transaction) OPERATOR(pg_catalog.>) pg_catalog.age($3::pg_catalog.xid)) AS i(is_inherited)
         WHERE p.gid OPERATOR(pg_catalog.=) $1
           AND (is_inherited OR p.prepared OPERATOR(pg_catalog.<=) (pg_catalog.clock_timestamp()
               OPERATOR(pg_catalog.-) pg_catalog.make_interval(secs => $2)))
           AND own.transactionid OPERATOR(pg_catalog.=) p.transaction
           AND l.virtualtransaction OPERATOR(pg_catalog.=) own.virtualtransaction
           AND l.locktype OPERATOR(pg_catalog.=) 'relation'
           AND l.mode OPERATOR(pg_catalog.<>) 'AccessShareLock'",
        &[gid.into(), IN_DOUBT_AFTER.as_secs_f64().into(), inherited_before.map(|xid| xid.to_string()).into()],
    )?;
    parse_all(&rows)
}

/// Whether any participant is prepared.
pub fn is_any_prepared() -> Result<bool, Report> {
    let rows = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT 1 FROM pg_catalog.pg_prepared_xact() WHERE gid OPERATOR(pg_catalog.~) '^s[cd]_' LIMIT 1",
        &[],
    )?;
    Ok(!rows.is_empty())
}

/// Whether the oldest participant is in doubt, or any is inherited. If not, schedules the next check.
fn is_any_in_doubt(inherited_before: Option<u32>) -> Result<bool, Report> {
    let began_at = clock::now();
    let rows = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT pg_catalog.max(pg_catalog.extract('epoch',
                    pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) prepared)),
                pg_catalog.bool_or(pg_catalog.age(transaction)
                    OPERATOR(pg_catalog.>) pg_catalog.age($1::pg_catalog.xid)) IS TRUE
         FROM pg_catalog.pg_prepared_xacts
         WHERE database OPERATOR(pg_catalog.=) pg_catalog.current_database()
           AND gid OPERATOR(pg_catalog.~) '^s[cd]_'",
        &[inherited_before.map(|xid| xid.to_string()).into()],
    )?;
    let (seconds, is_any_inherited) = parse_first::<(Option<f64>, bool)>(&rows)?;
    let age = seconds.map(|s| Duration::try_from_secs_f64(s).unwrap_or_default());
    let Some(pause) = next_check_after(age).filter(|_| !is_any_inherited) else { return Ok(true) };
    if let Some(checks) = gate::in_doubt_checks() {
        let ended_at = clock::timestamp();
        checks.last.fetch_max(ended_at, Ordering::Relaxed);
        // A reader that sees the new `next` also sees the new `last`.
        checks.next.store(began_at + pause.as_millis() as u64, Ordering::Release);
    }
    Ok(false)
}
