//! Before a statement reads a table with a log: this node's copy is brought up
//! to what a majority knows.

use std::collections::BTreeMap;
use std::ffi::CStr;

use cluster::row_log::{RowLogId, RowLogPosition};
use pg::lists::{cells, entry_at};
use pg::relation::relation_of;
use pg::session::is_referential_query;
use pg::txn_local::{InTransaction, TxnLocal};
use pg::{Report, transaction};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::refusal::{no_majority, unexpected};
use super::{buffer, position, progress};
use crate::catalog::own_work::is_own_work;
use crate::catalog::{ReplicatedTable, database, loaded_registry, registry};
use crate::node::{identity, log_client};
use crate::settings::{self, ConsistencyModel};
use crate::tables::replicated::is_applying;
use crate::timeouts::ROW_LOG_READ_TIMEOUT;
use crate::txn::statement_snapshot::{self, renew_snapshot};

/// Logs that the transaction has checked, while its snapshot does not change.
#[derive(Default)]
struct CheckedLogs {
    logs: Vec<RowLogId>,
    /// The start of the client's statement that last read each log, and the tail that it found first.
    first_tails: BTreeMap<RowLogId, (pg_sys::TimestampTz, RowLogPosition)>,
}

thread_local! {
    static CHECKED: TxnLocal<CheckedLogs> = const { TxnLocal::unset() };
}

/// Whether a statement may read a table with a log. Cheap: it is asked about every statement. Raises nothing.
///
/// # Safety
/// `statement` is about to be started.
#[allow(unsafe_code)]
pub unsafe fn concerns(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: `statement` has its plan; a valid plan's range table holds RangeTblEntry nodes.
    unsafe {
        let mut entries = cells::<pg_sys::RangeTblEntry>((*(*statement).plannedstmt).rtable);
        pg_sys::ParallelWorkerNumber < 0
            && match loaded_registry() {
                Some(registry) => {
                    registry.has_row_logs()
                        && entries.any(|entry| registry.logged_of((*entry).relid).is_some())
                }
                // A backend's first statement.
                None => entries.next().is_some(),
            }
    }
}

/// Brings the tables with logs that a statement reads up to date, and records what it depends on.
///
/// # Safety
/// `statement` is about to be started.
#[allow(unsafe_code)]
pub unsafe fn before_statement(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    if !database::in_cluster_database() || is_applying() || is_own_work() {
        return Ok(());
    }
    // SAFETY: a statement that is about to start has its plan and its text.
    if is_referential_query() && unsafe { is_of_foreign_key(statement) } {
        return Ok(());
    }
    if !registry()?.has_row_logs() {
        return Ok(());
    }
    // SAFETY: `statement` has its plan; a valid plan's range table holds RangeTblEntry nodes.
    unsafe {
        let planned = (*statement).plannedstmt;
        let tables = tables_of(planned)?;
        if tables.is_empty() {
            return Ok(());
        }
        let tails = roll_forward(&logs_of(&tables))?;
        let is_fixed = transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ;
        let is_renewed = !is_fixed && renew_snapshot(statement);
        for (log, tail) in &tails {
            let first = first_tail_of_statement(*log, *tail);
            if !is_renewed {
                check_snapshot(*log, first)?;
            }
        }
        if is_fixed {
            CHECKED.with_current(|checked| checked.logs.extend(tails.iter().map(|(log, _)| *log)));
        }
        let locked: Vec<pg_sys::Oid> = cells::<pg_sys::PlanRowMark>((*planned).rowMarks)
            .filter(|mark| (**mark).markType < pg_sys::RowMarkType::ROW_MARK_REFERENCE)
            .map(|mark| (*entry_at((*planned).rtable, (*mark).rti)).relid)
            .collect();
        for (table, log) in tables {
            let is_locked = locked.contains(&table.rel);
            // What is locked must not change; what is only read may.
            if is_locked || transaction::isolation() == pg_sys::XACT_SERIALIZABLE {
                let base = if is_fixed { position::seen(log)? } else { progress::position(log) };
                let (table, shape) = (table.table_id, table.shape);
                buffer::depend_on(buffer::Read { table, log, shape, base, is_locked });
            }
        }
    }
    Ok(())
}

/// Whether the active snapshot has every entry of the logs that a statement reads. If not, a new one would.
///
/// # Safety
/// `statement` is about to be started.
#[allow(unsafe_code)]
pub unsafe fn is_up_to_date(statement: *mut pg_sys::QueryDesc) -> Result<bool, Report> {
    // SAFETY: such a statement has its plan.
    let tables = unsafe { tables_of((*statement).plannedstmt) }?;
    for (log, tail) in roll_forward(&logs_of(&tables))? {
        if position::seen(log)? < tail {
            return Ok(false);
        }
    }
    Ok(true)
}

/// SAFETY: `planned` is valid.
#[allow(unsafe_code)]
unsafe fn tables_of(
    planned: *mut pg_sys::PlannedStmt,
) -> Result<Vec<(ReplicatedTable, RowLogId)>, Report> {
    let registry = registry()?;
    // SAFETY: a range table is a list of RangeTblEntry.
    let entries = unsafe { cells::<pg_sys::RangeTblEntry>((*planned).rtable).map(|it| &*it) };
    let tables = entries.filter(|entry| entry.rtekind == pg_sys::RTEKind::RTE_RELATION);
    Ok(tables.filter_map(|entry| registry.logged_of(entry.relid)).collect())
}

/// Whether PostgreSQL's triggers for foreign keys have written the query. The rows
/// that it is about are in the log of the table whose change has fired them, which
/// is rolled forward; what it locks is in [`super::references`].
#[allow(unsafe_code)]
unsafe fn is_of_foreign_key(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: the text of a valid statement is null or a C string.
    let text = unsafe {
        let text = (*statement).sourceText;
        if text.is_null() {
            return false;
        }
        CStr::from_ptr(text).to_bytes()
    };
    let begins: [&[u8]; 3] = [b"SELECT 1 FROM ONLY ", b"DELETE FROM ONLY ", b"UPDATE ONLY "];
    begins.iter().any(|begin| text.starts_with(begin))
}

/// COPY … TO reads a table without the executor.
///
/// # Safety
/// `statement` is a valid CopyStmt.
#[allow(unsafe_code)]
pub unsafe fn before_copy(statement: *mut pg_sys::CopyStmt) -> Result<(), Report> {
    // SAFETY: `statement` is a valid CopyStmt, whose relation is null or a RangeVar.
    unsafe {
        if (*statement).is_from || (*statement).relation.is_null() {
            return Ok(());
        }
        let registry = registry()?;
        if !registry.has_row_logs() {
            return Ok(());
        }
        let Some(rel) = relation_of((*statement).relation) else { return Ok(()) };
        let Some((table, log)) = registry.logged_of(rel) else { return Ok(()) };
        for (log, tail) in roll_forward(&[log])? {
            let is_fixed = transaction::isolation() >= pg_sys::XACT_REPEATABLE_READ;
            if !is_fixed {
                statement_snapshot::renew_active_snapshot();
            }
            check_snapshot(log, tail)?;
        }
        if transaction::isolation() == pg_sys::XACT_SERIALIZABLE {
            let (table, shape, base) = (table.table_id, table.shape, position::seen(log)?);
            buffer::depend_on(buffer::Read { table, log, shape, base, is_locked: false });
        }
    }
    Ok(())
}

fn logs_of(tables: &[(ReplicatedTable, RowLogId)]) -> Vec<RowLogId> {
    let mut logs: Vec<_> = tables.iter().map(|(_, log)| *log).collect();
    logs.sort_unstable();
    logs.dedup();
    logs
}

/// Waits until this node has applied what a majority knows, and returns the tails of the logs that needed this check.
fn roll_forward(logs: &[RowLogId]) -> Result<Vec<(RowLogId, RowLogPosition)>, Report> {
    if settings::consistency_model() == ConsistencyModel::Optimistic {
        return Ok(Vec::new());
    }
    let due: Vec<_> = CHECKED.with_current(|checked| {
        logs.iter().copied().filter(|log| !checked.logs.contains(log)).collect()
    });
    if due.is_empty() {
        return Ok(Vec::new());
    }
    let tails: Vec<_> = tails()?.into_iter().filter(|(log, _)| due.contains(log)).collect();
    for (log, tail) in &tails {
        if !progress::wait_for(*log, *tail, ROW_LOG_READ_TIMEOUT) {
            return Err(behind(*log, *tail));
        }
    }
    Ok(tails)
}

/// Waits until this node has applied an entry, or the last one that a majority knows if that comes before it. Returns
/// its position.
pub fn roll_forward_to(log: RowLogId, wanted: RowLogPosition) -> Result<RowLogPosition, Report> {
    let tails = tails()?;
    let tail = tails.into_iter().find(|(it, _)| *it == log).map(|(_, tail)| tail);
    let wanted = wanted.min(tail.unwrap_or_default());
    match progress::wait_for(log, wanted, ROW_LOG_READ_TIMEOUT) {
        true => Ok(progress::position(log)),
        false => Err(behind(log, wanted)),
    }
}

/// The last entries that a majority knows.
fn tails() -> Result<Vec<(RowLogId, RowLogPosition)>, Report> {
    let answer = log_client::try_ask(&Request::RowLogTails)?;
    match answer.map_err(|error| no_majority(error, "read a table with a log"))? {
        Response::RowLogTails(tails) => Ok(tails),
        other => Err(unexpected(other)),
    }
}

/// The first `tail` that the client's statement has found. That covers all that was acknowledged before the statement
/// began, so later entries need not fail its stable functions.
fn first_tail_of_statement(log: RowLogId, tail: RowLogPosition) -> RowLogPosition {
    let start = transaction::statement_start();
    CHECKED.with_current(|checked| {
        checked.first_tails.retain(|_, (found_in, _)| *found_in == start);
        checked.first_tails.entry(log).or_insert((start, tail)).1
    })
}

/// Fails with 40001 unless the snapshot, which cannot be replaced, sees the log up to `tail`.
fn check_snapshot(log: RowLogId, tail: RowLogPosition) -> Result<(), Report> {
    if position::seen(log)? >= tail {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not read a table with a log with the transaction's snapshot",
    )
    .detail("Other nodes have changed it since the snapshot was taken.")
    .hint("Retry the transaction, or SET shardman.consistency_model TO 'optimistic'."))
}

fn behind(log: RowLogId, tail: RowLogPosition) -> Report {
    let last_error = match log_client::ask(&Request::RowLogs) {
        Ok(Response::RowLogs(view)) => {
            let me = identity::my_identity().ok().map(|identity| identity.node_id);
            view.logs.into_iter().find(|it| it.id == log).and_then(|it| {
                it.errors.into_iter().find(|(node, _)| Some(*node) == me).map(|(_, why)| why)
            })
        }
        _ => None,
    };
    let at = progress::position(log);
    let why = last_error.map(|why| format!(" The last error was: {why}.")).unwrap_or_default();
    Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "this node could not apply a log in time",
    )
    .detail(format!("It has applied entry {at} of {tail}.{why}"))
    .hint("Look at shardman.logs; use another node, or SET shardman.consistency_model TO 'optimistic' to read what this one has.")
}
