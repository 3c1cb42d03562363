//! Rows of a table without a primary key, found by all that is in them.
//!
//! Rows that are alike can stand for each other: copies are equal if each row is there
//! as often as on the other nodes. To find rows the table is read, once for all changes
//! that come together.
#![allow(unsafe_code)]

use std::collections::{HashMap, HashSet};

use cluster::replication::Change;
use fdw::{ImageReader, ImageWriter, RowDigest};
use pg::Report;
use pgrx::prelude::*;

use super::compare::BATCH_BYTES;
use super::initial_copy::wait_for_prepared;
use super::transition::Rows;

/// The rows that changes are about, and where they are.
pub struct Found {
    places: HashMap<RowDigest, Vec<pg_sys::ItemPointerData>>,
}

impl Found {
    /// Looks for the rows that `changes` name. Where a log does not put writers in order they
    /// have done so at the table's home: a transaction that came first there may not have
    /// ended here.
    ///
    /// # Safety
    /// `relation` is open and locked for writing; `reader` reads its rows.
    pub unsafe fn of(
        relation: pg_sys::Relation,
        reader: &ImageReader,
        changes: &[u8],
        has_log: bool,
    ) -> Result<Self, Report> {
        let mut found = Found { places: named(reader, changes)? };
        if found.places.is_empty() {
            return Ok(found);
        }
        // SAFETY: the caller's.
        while let Some(writer) = unsafe { found.look(relation, has_log) }? {
            // SAFETY: a guarded call that waits for a transaction's end, answering to cancel.
            unsafe {
                let nobody = std::ptr::null_mut();
                let oper = pg_sys::XLTW_Oper::XLTW_None;
                pg_sys::XactLockTableWait(writer, std::ptr::null_mut(), nobody, oper);
            }
        }
        Ok(found)
    }

    /// Reads the table. Ends early with the transaction that is writing such a row.
    ///
    /// SAFETY: as for `of`.
    unsafe fn look(
        &mut self,
        relation: pg_sys::Relation,
        has_log: bool,
    ) -> Result<Option<pg_sys::TransactionId>, Report> {
        self.places.values_mut().for_each(Vec::clear);
        // SAFETY: the caller's; the snapshots outlive the scan, which is ended below or by the
        // transaction's end. A dirty one tells of each row which transaction writes it.
        unsafe {
            let mut dirty: pg_sys::SnapshotData = std::mem::zeroed();
            dirty.snapshot_type = pg_sys::SnapshotType::SNAPSHOT_DIRTY;
            let committed = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
            let snapshot = if has_log { committed } else { &raw mut dirty };
            let mut writer = ImageWriter::new((*relation).rd_att, &[]);
            let slot = pg_sys::table_slot_create(relation, std::ptr::null_mut());
            let scan = pg_sys::table_beginscan(relation, snapshot, 0, std::ptr::null_mut());
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            let mut awaited = None;
            while pg_sys::table_scan_getnextslot(scan, forward, slot) {
                check_for_interrupts!();
                writer.bytes.clear();
                writer.row(slot)?;
                let Some(places) = self.places.get_mut(&fdw::digest(&writer.bytes)) else {
                    continue;
                };
                let writers = [dirty.xmin, dirty.xmax];
                awaited = writers.into_iter().find(|xid| *xid != pg_sys::InvalidTransactionId);
                if awaited.is_some() {
                    break;
                }
                places.push((*slot).tts_tid);
            }
            pg_sys::table_endscan(scan);
            pg_sys::ExecDropSingleTupleTableSlot(slot);
            pg_sys::UnregisterSnapshot(committed);
            writer.finish();
            Ok(awaited)
        }
    }

    /// One of the rows, which is not found again.
    pub fn take(&mut self, digest: &RowDigest) -> Option<pg_sys::ItemPointerData> {
        self.places.get_mut(digest)?.pop()
    }

    /// A row that has been written since, given as its image.
    pub fn note(&mut self, image: &[u8], place: pg_sys::ItemPointerData) {
        if self.places.is_empty() {
            return;
        }
        if let Some(places) = self.places.get_mut(&fdw::digest(image)) {
            places.push(place);
        }
    }
}

/// The digests in front of changes.
fn named(
    reader: &ImageReader,
    mut changes: &[u8],
) -> Result<HashMap<RowDigest, Vec<pg_sys::ItemPointerData>>, Report> {
    let mut named = HashMap::new();
    while let Some((code, rest)) = changes.split_first() {
        changes = rest;
        // The error for an unknown change comes when the changes are made.
        let Some(change) = Change::of_code(*code) else { break };
        if change.has_key() {
            let digest = reader.digest(&mut changes)?;
            if change != Change::Present {
                named.insert(digest, Vec::new());
            }
        }
        if change.has_row() {
            reader.pass_over(&mut changes)?;
        }
    }
    Ok(named)
}

/// For all rows that are like those of transition tables, as often as they are there now:
/// they make room, then they come.
///
/// # Safety
/// As for [`super::ship::present_rows`].
pub unsafe fn present_rows(
    relation: pg_sys::Relation,
    tables: [*mut pg_sys::Tuplestorestate; 2],
    writer: &mut ImageWriter,
    send: &mut dyn FnMut(&mut Vec<u8>) -> Result<(), Report>,
) -> Result<(), Report> {
    // SAFETY: the caller's; the writer lock is held, or the log refuses what others have done.
    unsafe {
        wait_for_prepared((*relation).rd_id)?;
        pg_sys::CommandCounterIncrement();
        let mut touched = HashSet::new();
        for table in tables {
            let Some(mut rows) = Rows::of((*relation).rd_att, table) else { continue };
            while let Some(slot) = rows.next() {
                let start = writer.bytes.len();
                writer.row(slot)?;
                touched.insert(fdw::digest(&writer.bytes[start..]));
                writer.bytes.truncate(start);
            }
            rows.end();
        }
        for digest in &touched {
            writer.bytes.push(Change::Absent.code());
            writer.bytes.extend_from_slice(digest);
        }
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let slot = pg_sys::table_slot_create(relation, std::ptr::null_mut());
        let scan = pg_sys::table_beginscan(relation, snapshot, 0, std::ptr::null_mut());
        let forward = pg_sys::ScanDirection::ForwardScanDirection;
        while pg_sys::table_scan_getnextslot(scan, forward, slot) {
            check_for_interrupts!();
            let start = writer.bytes.len();
            writer.bytes.push(Change::Insert.code());
            writer.row(slot)?;
            if !touched.contains(&fdw::digest(&writer.bytes[start + 1..])) {
                writer.bytes.truncate(start);
            } else if writer.bytes.len() >= BATCH_BYTES {
                send(&mut writer.bytes)?;
            }
        }
        pg_sys::table_endscan(scan);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::UnregisterSnapshot(snapshot);
    }
    Ok(())
}
