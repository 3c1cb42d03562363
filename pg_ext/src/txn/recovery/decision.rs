//! Decision rows. Each records a commit, within the transaction that commits, or promises that a part never commits.

use std::panic::AssertUnwindSafe;

use cluster::NodeId;
use cluster::recovery::Decision;
use cluster::sharding::REPLICA_SCHEMA;
use cluster::txn::{Gid, Incarnation, TransactionName};
use pg::json::read_answer;
use pg::rows::parse_all;
use pg::txn_local::{InTransaction, TxnLocal};
use pg::{Report, query, syscache, transaction};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, catalog, queries, replica_levels};
use crate::txn::sync_commit::wait;

/// How long a promise waits for a PREPARE that is under way.
const PROMISE_LOCK_TIMEOUT: &str = "1s";

thread_local! {
    /// Whether the running transaction has written a decision row.
    static HAS_DECISION: TxnLocal<bool> = const { TxnLocal::unset() };
}

/// Records that the commit of the running transaction decides its intent in a row log, unless it has a decision row for
/// its participants. A failover settles the intent by this row.
pub fn record_intent(transaction: TransactionName) -> Result<(), Report> {
    match HAS_DECISION.with_current(|it| *it) {
        true => Ok(()),
        false => record_commit(transaction, &[]),
    }
}

/// Records that the commit of the running transaction decides a distributed one. The coordinator does so at PRE_COMMIT,
/// before the first PREPARE is sent. The row goes directly into the heap and its index, which needs no snapshot and no
/// privilege.
#[allow(unsafe_code)]
pub fn record_commit(transaction: TransactionName, participants: &[NodeId]) -> Result<(), Report> {
    let table = catalog(c"commit_decision")?;
    HAS_DECISION.with_current(|it| *it = true);
    // SAFETY: the table exists with the extension and has exactly these six
    // columns; the tuple and the array live in the current memory context.
    unsafe {
        let mut nodes: Vec<_> =
            participants.iter().map(|node| pg_sys::Datum::from(node.0 as i32)).collect();
        let nodes = pg_sys::construct_array(
            nodes.as_mut_ptr(),
            nodes.len() as i32,
            pg_sys::INT4OID,
            4,
            true,
            b'i' as std::ffi::c_char,
        );
        let mut values = [
            pg_sys::Datum::from(transaction.coordinator.0 as i32),
            pg_sys::Datum::from(transaction.incarnation.0 as i64),
            pg_sys::Datum::from(transaction.xid as i64),
            pg_sys::Datum::from(nodes),
            pg_sys::Datum::from(0usize),
            pg_sys::Datum::from(pg_sys::GetCurrentTimestamp()),
        ];
        let mut nulls = [false, false, false, false, true, false];
        let relation = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        let tuple =
            pg_sys::heap_form_tuple((*relation).rd_att, values.as_mut_ptr(), nulls.as_mut_ptr());
        pg_sys::CatalogTupleInsert(relation, tuple);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
    }
    Ok(())
}

/// Writes the decision row of a part that is about to be prepared here under this gid. Refused if this node has
/// promised that it never will be.
pub fn record_part(gid: &str) -> Result<(), Report> {
    let Some(gid) = Gid::parse(gid).filter(is_decided_by_row) else {
        return Ok(());
    };
    // The error ends the transaction, so catching it needs no savepoint.
    PgTryBuilder::new(AssertUnwindSafe(|| record_commit(gid.transaction, &gid.participants)))
        .catch_when(PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION, |_| {
            Err(Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                "the transaction has been given up on this node",
            )
            .detail("Another participant could not reach the node that commits it, and asked.")
            .hint("Retry the transaction."))
        })
        .execute()
}

/// Whether a decision row decides the transaction. For a schema change the metadata log does.
fn is_decided_by_row(gid: &Gid) -> bool {
    gid.token.is_none() && !gid.participants.is_empty()
}

/// All decision rows that are committed now.
pub fn decisions() -> Result<Vec<Decision>, Report> {
    read_decisions("shardman", "")
}

/// The row of one transaction, if there is one.
pub fn decision_of(transaction: TransactionName) -> Result<Option<Decision>, Report> {
    let TransactionName { coordinator, incarnation, xid } = transaction;
    let found = read_decisions(
        "shardman",
        &format!(
            "WHERE coordinator OPERATOR(pg_catalog.=) {coordinator}
           AND life OPERATOR(pg_catalog.=) {} AND xid OPERATOR(pg_catalog.=) {xid}",
            incarnation.0
        ),
    )?;
    Ok(found.into_iter().next())
}

/// The commit decisions of another node that have come with the changes of its partitions, including
/// those that the current transaction has applied.
pub fn replicated_decisions(coordinator: NodeId) -> Result<Vec<Decision>, Report> {
    // The next snapshot must see what the applier has written.
    transaction::next_command();
    syscache::invalidate_catalog_snapshot();
    let condition = format!("WHERE coordinator OPERATOR(pg_catalog.=) {coordinator}");
    read_decisions(REPLICA_SCHEMA, &condition)
}

fn read_decisions(schema: &str, condition: &str) -> Result<Vec<Decision>, Report> {
    let rows = queries::read_latest_uncached(
        catalog(c"commit_decision")?,
        &format!(
            "SELECT coordinator, life, xid, pg_catalog.array_to_json(participants),
                    promised_by IS NULL
             FROM {schema}.commit_decision {condition}"
        ),
    )?;
    let read = |(node, incarnation, xid, nodes, is_commit): (i32, i64, i64, String, bool)| {
        let (coordinator, incarnation) = (NodeId(node as u32), Incarnation(incarnation as u64));
        let nodes = read_answer::<Vec<i32>>(&nodes)?;
        Ok(Decision {
            transaction: TransactionName { coordinator, incarnation, xid: xid as u64 },
            participants: nodes.into_iter().map(|node| NodeId(node as u32)).collect(),
            is_commit,
        })
    };
    parse_all(&rows)?.into_iter().map(read).collect()
}

/// Promises that no part of a transaction will be committed here, unless one is: check [`decision_of`] afterwards.
/// Waits for a PREPARE that is under way.
pub fn promise_abort(gid: &Gid) -> Result<(), Report> {
    Spi::run(&format!("SET LOCAL lock_timeout = '{PROMISE_LOCK_TIMEOUT}'"))?;
    wait::wait_for_standby();
    let TransactionName { coordinator, incarnation, xid } = gid.transaction;
    let nodes: Vec<_> = gid.participants.iter().map(|node| node.0 as i32).collect();
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "INSERT INTO shardman.commit_decision
         VALUES ($1, $2, $3, $4, pg_current_xact_id(), now())
         ON CONFLICT DO NOTHING",
        &[
            (coordinator.0 as i32).into(),
            (incarnation.0 as i64).into(),
            (xid as i64).into(),
            nodes.into(),
        ],
    )
}

/// Deletes decision rows. A promise stays while a transaction runs that was there when it was made: its PREPARE may
/// still come.
pub fn delete_decisions(settled: &[TransactionName]) -> Result<(), Report> {
    if settled.is_empty() {
        return Ok(());
    }
    let column = |of: fn(&TransactionName) -> i64| settled.iter().map(of).collect::<Vec<i64>>();
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run_with_args(
        "DELETE FROM shardman.commit_decision AS d
         USING ROWS FROM (pg_catalog.unnest($1::bigint[]), pg_catalog.unnest($2::bigint[]),
                          pg_catalog.unnest($3::bigint[])) AS s(coordinator, life, xid)
         WHERE d.coordinator OPERATOR(pg_catalog.=) s.coordinator
           AND d.life OPERATOR(pg_catalog.=) s.life AND d.xid OPERATOR(pg_catalog.=) s.xid
           AND (d.promised_by IS NULL OR d.promised_by OPERATOR(pg_catalog.<)
                pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()))",
        &[
            column(|name| i64::from(name.coordinator.0)).into(),
            column(|name| name.incarnation.0 as i64).into(),
            column(|name| name.xid as i64).into(),
        ],
    )?)
}

/// Whether another transaction has written a decision row, and has not ended.
pub fn is_being_written() -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT true FROM pg_locks
         WHERE relation = $1 AND mode = 'RowExclusiveLock'
           AND pid <> pg_backend_pid()",
        &[catalog(c"commit_decision")?.into()],
    )?;
    Ok(found.is_some())
}

/// What a failed node has decided about a transaction that it coordinated up to the incarnation in which it failed, if
/// this node knows. Only for clusters with nodes of release 0.2.0, whose metadata log cannot record the outcome of a
/// failover.
pub fn decision_of_lost(gid: &Gid) -> Result<Option<bool>, Report> {
    if !replica_levels::are_possible() {
        return Ok(None);
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let decided = Spi::get_one_with_args::<bool>(
        "SELECT (SELECT EXISTS (SELECT FROM shardman_replica.commit_decision AS d
                                WHERE d.coordinator OPERATOR(pg_catalog.=) $1
                                  AND d.life OPERATOR(pg_catalog.=) $2 AND d.xid OPERATOR(pg_catalog.=) $3)
                 FROM shardman.replica_source
                 WHERE node_id OPERATOR(pg_catalog.=) $1 AND lost_life OPERATOR(pg_catalog.>=) $2)",
        &[
            (gid.transaction.coordinator.0 as i32).into(),
            (gid.transaction.incarnation.0 as i64).into(),
            (gid.transaction.xid as i64).into(),
        ],
    )?;
    Ok(decided)
}
