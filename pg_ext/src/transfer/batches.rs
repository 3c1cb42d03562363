//! Copies a locked table in batches of rows, each read and written by a statement of its own.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cluster::rebalance::RowBatch;
use fdw::{ImageReader, ImageWriter};
use pg::relation::printed_name;
use pg::{Report, compat};
use pgrx::PgRelation;
use pgrx::itemptr::item_pointer_to_u64;
use pgrx::prelude::*;

use super::executor::RowExecutor;

/// The size from which a batch gets no further row.
const BATCH_BYTES: usize = 512 * 1024;

/// Reads the latest rows of `table` from position `from` on. Its writers must be blocked.
pub fn read_batch(table: pg_sys::Oid, from: u64) -> Result<RowBatch, Report> {
    // SAFETY: the scan is of a heap, within its blocks. What is opened is released below or by an abort.
    unsafe {
        let relation = PgRelation::with_lock(table, pg_sys::AccessShareLock as i32);
        if pg::relation::entry(&relation).rd_tableam != pg_sys::GetHeapamTableAmRoutine() {
            let name = printed_name(table);
            return Err(Report::not_supported(format!("cannot copy {name} in batches"))
                .detail("Its access method is not heap."));
        }
        let fork = pg_sys::ForkNumber::MAIN_FORKNUM;
        let blocks = pg_sys::RelationGetNumberOfBlocksInFork(relation.as_ptr(), fork);
        let first = ((from >> 32) as u32).min(blocks);
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let scan =
            pg_sys::table_beginscan_strat(relation.as_ptr(), snapshot, 0, null_mut(), true, false);
        let slot = pg_sys::table_slot_create(relation.as_ptr(), null_mut());
        let (mut writer, mut next) =
            (ImageWriter::new(pg::relation::entry(&relation).rd_att, &[]), None);
        if first < blocks {
            pg_sys::heap_setscanlimits(scan, first, blocks - first);
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            while next.is_none() && pg_sys::table_scan_getnextslot(scan, forward, slot) {
                check_for_interrupts();
                match item_pointer_to_u64((*slot).tts_tid) {
                    at if at < from => {}
                    at if writer.bytes.len() >= BATCH_BYTES => next = Some(at),
                    _ => writer.row(slot)?,
                }
            }
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_endscan(scan);
        pg_sys::UnregisterSnapshot(snapshot);
        let rows = STANDARD.encode(&writer.bytes);
        writer.finish();
        Ok(RowBatch { columns: columns_of(&relation), rows, next })
    }
}

/// Inserts rows into a copy that this transaction has created. The current user evaluates its index expressions.
pub fn write_batch(copy: pg_sys::Oid, batch: &RowBatch) -> Result<(), Report> {
    let refused = |detail: &str| {
        let message = format!("cannot copy rows into {}", printed_name(copy));
        Report::new(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, message).detail(detail)
    };
    let rows = STANDARD.decode(&batch.rows).map_err(|error| refused(&error.to_string()))?;
    // SAFETY: the table is locked for writing and open until the executor ends; the slot is virtual and has its columns.
    unsafe {
        let relation = PgRelation::with_lock(copy, pg_sys::RowExclusiveLock as i32);
        if pg::relation::entry(&relation).rd_createSubid == 0 || !relation.is_table() {
            return Err(refused("It is not a table that this transaction has created."));
        }
        if columns_of(&relation) != batch.columns {
            return Err(refused("It has other columns than its partition."));
        }
        let mut reader = ImageReader::new(pg::relation::entry(&relation).rd_att, &[]);
        let (mut executor, mut rest) = (RowExecutor::begin(relation.as_ptr()), &rows[..]);
        (*executor.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
        while !rest.is_empty() {
            check_for_interrupts();
            reader.row(&mut rest, executor.row)?;
            executor.insert();
            executor.forget_row();
            reader.forget_rows();
        }
        executor.end();
    }
    Ok(())
}

fn columns_of(relation: &PgRelation) -> Vec<String> {
    // SAFETY: an open relation has a descriptor.
    let columns = unsafe { compat::attributes(pg::relation::entry(relation).rd_att) }.iter();
    let columns = columns.filter(|column| !column.attisdropped);
    columns.map(|column| pgrx::name_data_to_str(&column.attname).to_owned()).collect()
}
