//! How far this node has brought the log's schema changes into its database.
#![allow(unsafe_code)]

use std::time::{Duration, Instant};

use cluster::TokenId;
use cluster::ddl_log::{DdlPosition, DdlTail};
use pg::{Report, compat};
use pgrx::prelude::*;

use crate::catalog::{catalog, forget_shard_map, queries};
use crate::node::identity::my_identity;
use crate::node::member_list;

/// The last entry that is applied here, as of now.
pub fn position() -> Result<DdlPosition, Report> {
    let rows = queries::read_latest(
        catalog(c"log_position")?,
        "SELECT applied_index FROM shardman.log_position WHERE queue OPERATOR(pg_catalog.=) 'ddl'",
        &[],
    )?;
    let value = rows.into_iter().flatten().flatten().next();
    Ok(DdlPosition(value.and_then(|value| value.parse().ok()).unwrap_or_default()))
}

/// The last entry whose change is in this database, whether the queue has come by or not: a
/// marker stands for each that it has not.
pub fn done_here() -> Result<DdlPosition, Report> {
    let markers = "SELECT token FROM shardman.ddl_done";
    let markers = queries::read_latest(catalog(c"ddl_done")?, markers, &[])?;
    Ok(DdlPosition(position()?.0 + markers.len() as u64))
}

/// Notes what has been applied in the running transaction.
pub fn note_position(position: DdlPosition) -> Result<(), Report> {
    queries::write(
        "UPDATE shardman.log_position SET applied_index = $1
         WHERE queue OPERATOR(pg_catalog.=) 'ddl'",
        &[(position.0 as i64).into()],
    )
}

/// Whether everything up to `tail` is done here. The marker of the last change
/// says so before the queue has come by: who took part in that one had applied
/// all before it.
pub fn has_applied(tail: DdlTail) -> Result<bool, Report> {
    if tail.position == DdlPosition(0) || has_marker(tail.token)? {
        return Ok(true);
    }
    Ok(position()? >= tail.position)
}

/// Whether the transaction's snapshot shows everything up to `tail` as done.
pub fn is_in_snapshot(tail: DdlTail) -> Result<bool, Report> {
    let rows = queries::read_with(
        // SAFETY: a guarded call, right before the query runs.
        &|| unsafe { pg_sys::GetTransactionSnapshot() },
        "SELECT 1 FROM shardman.ddl_done WHERE token OPERATOR(pg_catalog.=) $1
         UNION ALL
         SELECT 1 FROM shardman.log_position
         WHERE queue OPERATOR(pg_catalog.=) 'ddl' AND applied_index OPERATOR(pg_catalog.>=) $2",
        &[(tail.token.0 as i64).into(), (tail.position.0 as i64).into()],
    )?;
    Ok(tail.position == DdlPosition(0) || !rows.is_empty())
}

/// What fails for so long does not only wait for somebody's lock.
const FAILURE_REPORTED_AFTER: Duration = Duration::from_secs(3);

/// Waits for that; bounded, answering to cancel. If a change before it fails here, that is told
/// soon: others wait for the right to change the schema meanwhile. `is_alone`: this
/// transaction has locked no table of a user yet.
pub fn wait_for(tail: DdlTail, is_alone: bool) -> Result<(), Report> {
    // Mostly it is done; each look of a wait has the registry read again.
    if !has_applied(tail)? {
        wait_until_applied(tail, is_alone)?;
    }
    // A commit is visible before its invalidations are sent, on its coordinator for the whole second phase.
    forget_shard_map();
    Ok(())
}

fn wait_until_applied(tail: DdlTail, is_alone: bool) -> Result<(), Report> {
    let begun = Instant::now();
    member_list::wait_until(
        || {
            if is_alone {
                let_index_builds_go_on();
            }
            let is_applied = has_applied(tail)?;
            if !is_applied && begun.elapsed() > FAILURE_REPORTED_AFTER {
                check_failure()?;
            }
            Ok(is_applied)
        },
        "this node to apply the schema changes that were decided before",
    )
}

/// A concurrent index build waits for the end of each transaction that it sees with a
/// snapshot, even if that is let go of, and what this one waits for may wait for the build's
/// table. For a transaction that has locked no table of a user.
pub fn let_index_builds_go_on() {
    // SAFETY: guarded; reads and changes what belongs to this backend.
    unsafe {
        pg_sys::InvalidateCatalogSnapshot();
        if (*pg_sys::MyProc).xmin == pg_sys::InvalidTransactionId {
            compat::renew_virtual_transaction();
        }
    }
}

/// Refused while the queue stands at a change that fails.
fn check_failure() -> Result<(), Report> {
    let failure = "SELECT log_position, message FROM shardman.ddl_failure";
    let rows = queries::read_latest(catalog(c"ddl_failure")?, failure, &[])?;
    let Some([Some(position), Some(message)]) = rows.first().map(Vec::as_slice) else {
        return Ok(());
    };
    let node = my_identity()?.node_id;
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("node {node} cannot apply an earlier change of the schema"),
    )
    .detail(format!("Entry {position} of the metadata log fails there: {message}."))
    .hint("Remove the cause on that node; it tries again by itself."))
}

/// Whether a transaction has done its part here and committed it.
pub fn has_marker(token: TokenId) -> Result<bool, Report> {
    let rows = queries::read_latest(
        catalog(c"ddl_done")?,
        "SELECT 1 FROM shardman.ddl_done WHERE token OPERATOR(pg_catalog.=) $1",
        &[(token.0 as i64).into()],
    )?;
    Ok(!rows.is_empty())
}

/// Inserts the marker: exactly one transaction on this node does what was
/// decided under the token. Waits for one that is at it, fails if it has.
/// Straight into the heap and its index, for no user's right is involved.
pub fn mark(token: TokenId) -> Result<(), Report> {
    let table = catalog(c"ddl_done")?;
    // SAFETY: the table exists with the extension and has exactly this column;
    // the tuple lives in the current memory context.
    unsafe {
        let mut values = [pg_sys::Datum::from(token.0 as i64)];
        let mut nulls = [false];
        let relation = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        let tuple =
            pg_sys::heap_form_tuple((*relation).rd_att, values.as_mut_ptr(), nulls.as_mut_ptr());
        pg_sys::CatalogTupleInsert(relation, tuple);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        pg_sys::CommandCounterIncrement();
    }
    Ok(())
}

/// For the queue: inserts the marker if nobody has, waiting for one that is at
/// it, notes the position, and takes the marker away, which with the position
/// is of no more use. Returns whether the entry is to be run.
pub fn claim(token: TokenId, position: DdlPosition) -> Result<bool, Report> {
    let is_ours = mark_if_nobody_has(token)?;
    unmark(token)?;
    note_position(position)?;
    Ok(is_ours)
}

/// Whether a transaction of this node has committed its part. Waits for one that
/// is at it.
pub fn was_committed(token: TokenId) -> Result<bool, Report> {
    let is_ours = mark_if_nobody_has(token)?;
    if is_ours {
        unmark(token)?;
    }
    Ok(!is_ours)
}

fn mark_if_nobody_has(token: TokenId) -> Result<bool, Report> {
    let inserted = queries::look_up::<bool>(
        "WITH inserted AS (
             INSERT INTO shardman.ddl_done VALUES ($1) ON CONFLICT DO NOTHING RETURNING 1)
         SELECT EXISTS (SELECT FROM inserted)",
        &[(token.0 as i64).into()],
    )?;
    Ok(inserted == Some(true))
}

fn unmark(token: TokenId) -> Result<(), Report> {
    queries::write(
        "DELETE FROM shardman.ddl_done WHERE token OPERATOR(pg_catalog.=) $1",
        &[(token.0 as i64).into()],
    )
}
