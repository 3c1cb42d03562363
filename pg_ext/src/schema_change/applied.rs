//! How far this node has brought the log's schema changes into its database.

use std::time::Instant;

use cluster::TokenId;
use cluster::ddl_log::{DdlPosition, DdlTail};
use pg::rows::Required;
use pg::{Report, compat, rows};
use pgrx::prelude::*;

use crate::catalog::{catalog, forget_shard_map, queries};
use crate::node::identity::my_identity;
use crate::node::member_list;
use crate::timeouts::DDL_FAILURE_REPORT_DELAY;

/// The last entry that is applied here, as of now.
pub fn position() -> Result<DdlPosition, Report> {
    let rows = queries::read_latest(
        catalog(c"log_position")?,
        "SELECT applied_index FROM shardman.log_position WHERE queue OPERATOR(pg_catalog.=) 'ddl'",
        &[],
    )?;
    rows::parse_first(&rows).map(DdlPosition)
}

/// The last entry whose change is in this database. A marker stands for each that the DDL queue has not reached yet.
pub fn done_here() -> Result<DdlPosition, Report> {
    let markers = "SELECT token FROM shardman.ddl_done";
    let markers = queries::read_latest(catalog(c"ddl_done")?, markers, &[])?;
    Ok(DdlPosition(position()?.0 + markers.len() as u64))
}

/// Records what has been applied in the running transaction.
pub fn note_position(position: DdlPosition) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE shardman.log_position SET applied_index = $1
         WHERE queue = 'ddl'",
        &[(position.0 as i64).into()],
    )
}

/// Whether everything up to `tail` is applied here. The last change's marker shows that before the DDL queue reaches
/// it, because its participants had applied all earlier changes.
pub fn has_applied(tail: DdlTail) -> Result<bool, Report> {
    if tail.position == DdlPosition(0) || has_marker(tail.token)? {
        return Ok(true);
    }
    Ok(position()? >= tail.position)
}

/// Whether the transaction's snapshot shows everything up to `tail` as done.
#[allow(unsafe_code)]
pub fn is_in_snapshot(tail: DdlTail) -> Result<bool, Report> {
    let rows = queries::read_with(
        // SAFETY: a transaction is open, and the snapshot is taken right before the query uses it.
        &|| unsafe { pg_sys::GetTransactionSnapshot() },
        "SELECT 1 FROM shardman.ddl_done WHERE token OPERATOR(pg_catalog.=) $1
         UNION ALL
         SELECT 1 FROM shardman.log_position
         WHERE queue OPERATOR(pg_catalog.=) 'ddl' AND applied_index OPERATOR(pg_catalog.>=) $2",
        &[(tail.token.0 as i64).into(), (tail.position.0 as i64).into()],
    )?;
    Ok(tail.position == DdlPosition(0) || !rows.is_empty())
}

/// Waits until everything up to `tail` is applied here; the wait has a timeout and can be canceled. The failure of an
/// earlier change is reported soon, since others wait for the DDL lock meanwhile. `is_alone` says that this transaction
/// has locked no table of a user yet.
pub fn wait_for(tail: DdlTail, is_alone: bool) -> Result<(), Report> {
    // Usually it is applied already, and each poll of the wait reloads the registry.
    if !has_applied(tail)? {
        wait_until_applied(tail, is_alone)?;
    }
    // A commit is visible before its invalidations are sent, on its coordinator for the whole second phase.
    forget_shard_map();
    Ok(())
}

fn wait_until_applied(tail: DdlTail, is_alone: bool) -> Result<(), Report> {
    let begun = Instant::now();
    member_list::wait_for_catalogs(
        || {
            if is_alone {
                let_index_builds_go_on();
            }
            let is_applied = has_applied(tail)?;
            if !is_applied && begun.elapsed() > DDL_FAILURE_REPORT_DELAY {
                check_failure()?;
            }
            Ok(is_applied)
        },
        "this node to apply the schema changes that were decided before",
    )
}

/// Lets concurrent index builds pass this transaction, which must have locked no table of a user. A build waits for the
/// end of each transaction that it has seen with a snapshot, even a released one, and what this transaction waits for
/// may wait for the build's table.
#[allow(unsafe_code)]
pub fn let_index_builds_go_on() {
    // SAFETY: `MyProc` is this backend's own PGPROC, and the calls change only this backend's state.
    unsafe {
        pg_sys::InvalidateCatalogSnapshot();
        if (*pg_sys::MyProc).xmin == pg_sys::InvalidTransactionId {
            compat::renew_virtual_transaction();
        }
    }
}

/// Fails while the DDL queue is stuck at a change that it cannot apply.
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

/// Inserts the marker, which lets exactly one transaction on this node apply the change of `token`. Waits for a
/// concurrent one, and fails if that commits. It writes heap and index directly, since no privilege is involved.
#[allow(unsafe_code)]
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

/// Claims an entry for the DDL queue, and returns whether it is to be run. Inserts the marker unless it exists, waiting
/// for a concurrent insert, records the position, and deletes the marker, which the position supersedes.
pub fn claim(token: TokenId, position: DdlPosition) -> Result<bool, Report> {
    let is_ours = mark_if_nobody_has(token)?;
    unmark(token)?;
    note_position(position)?;
    Ok(is_ours)
}

/// Whether a transaction of this node has committed its part of a change. Waits for one that is in progress.
pub fn was_committed(token: TokenId) -> Result<bool, Report> {
    let is_ours = mark_if_nobody_has(token)?;
    if is_ours {
        unmark(token)?;
    }
    Ok(!is_ours)
}

fn mark_if_nobody_has(token: TokenId) -> Result<bool, Report> {
    let inserted = queries::look_up_pinned::<bool>(
        "WITH inserted AS (
             INSERT INTO shardman.ddl_done VALUES ($1) ON CONFLICT DO NOTHING RETURNING 1)
         SELECT EXISTS (SELECT FROM inserted)",
        &[(token.0 as i64).into()],
    )?;
    inserted.required("the result of inserting a marker")
}

fn unmark(token: TokenId) -> Result<(), Report> {
    queries::write_pinned(
        "DELETE FROM shardman.ddl_done WHERE token = $1",
        &[(token.0 as i64).into()],
    )
}
