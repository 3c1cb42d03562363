//! Schema changes of tables with logs: every node first applies the rows that were accepted before the change.

use cluster::ddl::NodeCommand;
use cluster::metadata::{Outcome, Refusal};
use cluster::row_log::{RowLogAnswer, RowLogCommand, RowLogId, RowLogPosition, RowLogRefusal};
use cluster::{TableId, TokenId};
use pg::Report;
use pg::relation::{printed_name, table_of_index};
use pgrx::prelude::*;

use super::refusal::{refused, unexpected};
use super::{buffer, copy, progress, sql};
use crate::catalog::{ActingAs, ReplicatedTable, note_shape, queries, registry};
use crate::schema_change::{self, send};
use crate::timeouts::ROW_LOG_FENCE_TIMEOUT;

/// Fences a table that the transaction, which holds the DDL lock, is about to change: no more rows are accepted, and
/// all nodes apply those that were. To be called before the table is locked.
pub fn fence(table: ReplicatedTable, log: RowLogId) -> Result<(), Report> {
    let Some((token, _)) = schema_change::current() else { return Ok(()) };
    if buffer::has_written(table.table_id) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            format!(
                "cannot change the definition of table {} after rows of it were changed or locked in the same transaction",
                printed_name(table.rel)
            ),
        )
        .hint("Commit in between, or change the definition first."));
    }
    set_fence(table, log, token)
}

/// A rollback to a savepoint undoes a fence on the nodes but not in the log, which would refuse all
/// rows of the table after this commit. So such fences are set again. Then logs are removed that waited for the commit.
///
/// # Safety
/// Called by PostgreSQL at the end of a transaction.
#[allow(unsafe_code)]
pub unsafe fn before_commit(event: pg_sys::XactEvent::Type) {
    if event != pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT {
        return;
    }
    let Some((token, _)) = schema_change::current() else { return };
    if schema_change::prepared_under().is_none() && buffer::is_empty() {
        // The fencing token will be void, and its fences with it.
        return;
    }
    // SAFETY: PRE_COMMIT may raise, this frame has nothing to drop, and an abort pops the snapshot.
    unsafe {
        pg::callback(|| {
            for id in buffer::fenced() {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                if let Some(table) = registry()?.replicated(id)
                    && let Some(log) = table.log
                {
                    set_fence(table, log, token)?;
                }
                pg_sys::PopActiveSnapshot();
            }
            Ok(sql::remove_postponed()?)
        });
    }
}

fn set_fence(table: ReplicatedTable, log: RowLogId, token: TokenId) -> Result<(), Report> {
    if is_fenced(table) {
        return Ok(());
    }
    buffer::record_fence(table.table_id, table.shape, token);
    let command = RowLogCommand::Fence { log, table: table.table_id, token };
    let tail = match sql::outcome_of(command, "change a table with a log")? {
        Outcome::RowLog(RowLogAnswer::Fenced { tail }) => tail,
        // A commit has failed after it removed the log. The table can still be dropped or made a local one.
        Outcome::Refused(Refusal::RowLog(RowLogRefusal::UnknownLog { .. })) => return Ok(()),
        Outcome::Refused(Refusal::RowLog(refusal)) => return Err(refused(refusal)),
        other => return Err(unexpected(other)),
    };
    wait_for_fence(log, table.table_id, tail, token)?;
    let table = table.table_id;
    send::send_to_all(&NodeCommand::ReachRowLog { log, table, position: tail, shape: token })
}

/// Fences a table, or the table of an index, if it has a log.
pub fn before_change(rel: pg_sys::Oid) -> Result<(), Report> {
    match registry()?.logged_of(table_of_index(rel)) {
        Some((table, log)) => fence(table, log),
        None => Ok(()),
    }
}

/// Fences a table for a change that adds an index or a constraint, or concerns no rows. Other nodes get a transaction's
/// rows after all its changes of the schema. That is safe for rows that were only inserted, as by a dump that is
/// loaded.
pub fn before_addition(rel: pg_sys::Oid) -> Result<(), Report> {
    match registry()?.logged_of(rel) {
        Some((table, _)) if is_fenced(table) && buffer::has_only_inserted(table.table_id) => Ok(()),
        _ => before_change(rel),
    }
}

/// Fences all tables that `rel` references, before it becomes a table with a log.
pub fn before_reference(rel: pg_sys::Oid) -> Result<(), Report> {
    let referenced = {
        let _acting = ActingAs::owner_of_the_catalogs();
        pg::query::get_one::<Vec<pg_sys::Oid>>(
            "SELECT array_agg(DISTINCT confrelid) FROM pg_constraint
             WHERE conrelid = $1 AND contype = 'f'",
            &[rel.into()],
        )?
    };
    referenced.unwrap_or_default().into_iter().try_for_each(before_change)
}

/// Fences all tables that a table with a log has foreign keys with, in either direction, before a statement that may
/// drop such a key.
pub fn before_drop(rel: pg_sys::Oid) -> Result<(), Report> {
    if registry()?.logged_of(rel).is_none() {
        return Ok(());
    }
    let others = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(DISTINCT other) FROM pg_constraint, unnest(ARRAY[conrelid, confrelid]) AS other
         WHERE $1 = ANY (ARRAY[conrelid, confrelid]) AND contype = 'f'",
        &[rel.into()],
    )?;
    others.unwrap_or_default().into_iter().try_for_each(before_change)
}

/// Brings all copies of a table to the same entry of its log, and keeps them there until the transaction ends.
pub fn quiesce(table: ReplicatedTable, log: RowLogId) -> Result<(), Report> {
    schema_change::lock_ddl()?;
    fence(table, log)?;
    if !copy::is_due(log)? {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("this node is still copying table {}", printed_name(table.rel)),
    )
    .hint("Use another node, or wait until shardman.logs shows that this one has caught up."))
}

/// Whether the running transaction has fenced a table, and has not written it since.
pub fn is_ready_for_change(table: ReplicatedTable) -> bool {
    is_fenced(table) && !buffer::has_written(table.table_id)
}

/// A new table needs no fence, and must get none: if it is rolled back, the next table has its id.
fn is_fenced(table: ReplicatedTable) -> bool {
    buffer::has_created(table.table_id)
        || schema_change::current().is_some_and(|(token, _)| table.shape == token)
}

/// Does this node's part of a fence: waits until the log is applied up to `tail`, and records the new shape.
pub fn wait_for_fence(
    log: RowLogId,
    table: TableId,
    tail: RowLogPosition,
    shape: TokenId,
) -> Result<(), Report> {
    // A node that needs a copy of the rows gets them as the table is by then.
    // If the metadata worker cannot be asked, waiting is the safe choice.
    if !matches!(copy::is_due(log), Ok(true))
        && !progress::wait_for(log, tail, ROW_LOG_FENCE_TIMEOUT)
    {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "timed out while waiting for a node to apply the log of the table",
        )
        .detail(format!("It has applied entry {} of {tail}.", progress::position(log)))
        .hint("Look at shardman.logs."));
    }
    note_shape(table, shape)
}
