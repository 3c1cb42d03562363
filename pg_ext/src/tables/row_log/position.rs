//! How far this node has applied a log, in its database.

use cluster::row_log::{RowLogId, RowLogPosition};
use pg::rows::{parse_all, parse_first};
use pg::{Report, wal};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, catalog, queries};

/// Records that the current transaction applies an entry. It writes directly to the heap and its index, so no
/// privileges and no snapshot are needed.
#[allow(unsafe_code)]
pub fn record(log: RowLogId, position: RowLogPosition) -> Result<(), Report> {
    let table = catalog(c"row_log_applied")?;
    // SAFETY: the table exists with the extension and has exactly these columns;
    // the tuple lives in the current memory context.
    unsafe {
        let mut values =
            [pg_sys::Datum::from(log.0 as i32), pg_sys::Datum::from(position.0 as i64)];
        let mut nulls = [false, false];
        let relation = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        let tuple =
            pg_sys::heap_form_tuple((*relation).rd_att, values.as_mut_ptr(), nulls.as_mut_ptr());
        pg_sys::CatalogTupleInsert(relation, tuple);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
    }
    Ok(())
}

/// The last entry that is in this database, as of now.
pub fn applied(log: RowLogId) -> Result<Option<RowLogPosition>, Report> {
    let rows = queries::read_latest_uncached(
        catalog(c"row_log_applied")?,
        &format!(
            "SELECT position FROM shardman.row_log_applied
             WHERE log_id OPERATOR(pg_catalog.=) {log} ORDER BY position DESC LIMIT 1"
        ),
    )?;
    Ok(parse_all::<u64>(&rows)?.pop().map(RowLogPosition))
}

/// The last entry that a statement with the active snapshot sees.
#[allow(unsafe_code)]
pub fn seen(log: RowLogId) -> Result<RowLogPosition, Report> {
    let rows = queries::read_with(
        // SAFETY: guarded calls, right before the query runs.
        &|| unsafe {
            if pg_sys::ActiveSnapshotSet() {
                pg_sys::GetActiveSnapshot()
            } else {
                pg_sys::GetTransactionSnapshot()
            }
        },
        "SELECT pg_catalog.max(position) FROM shardman.row_log_applied
         WHERE log_id OPERATOR(pg_catalog.=) $1",
        &[(log.0 as i32).into()],
    )?;
    Ok(RowLogPosition(parse_first::<Option<u64>>(&rows)?.unwrap_or(0)))
}

/// Deletes the recorded positions before `last`.
pub fn clear(log: RowLogId, last: RowLogPosition) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    pg::query::update(
        "DELETE FROM shardman.row_log_applied
         WHERE log_id = $1 AND position < $2",
        &[(log.0 as i32).into(), (last.0 as i64).into()],
    )
}

/// Flushes all WAL that has been written, and with it all positions that are committed.
#[allow(unsafe_code)]
pub fn flush() {
    // SAFETY: a guarded call, and a variable that is set before any process starts.
    let (next, segment) = unsafe { (pg_sys::GetXLogInsertRecPtr(), pg_sys::wal_segment_size) };
    // On an empty page the next record begins behind the header, which is past the end of the WAL.
    let header = match next % u64::from(segment.unsigned_abs()) < u64::from(pg_sys::XLOG_BLCKSZ) {
        true => size_of::<pg_sys::XLogLongPageHeaderData>() as u64,
        false => size_of::<pg_sys::XLogPageHeaderData>() as u64,
    };
    let is_page_empty = next % u64::from(pg_sys::XLOG_BLCKSZ) == header;
    wal::flush(if is_page_empty { next - header } else { next });
}
