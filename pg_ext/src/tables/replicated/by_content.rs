//! Finds the rows of a table without a primary key by their whole content.
//!
//! Identical rows are interchangeable: copies are equal if each row is there as often as on the other nodes. To find
//! rows the table is read, once for all changes that come together.

use std::collections::{HashMap, HashSet};

use cluster::replication::Change;
use fdw::{ImageReader, ImageWriter, RowDigest};
use pg::Report;
use pg::locks::wait_for_transaction;
use pg::transition::Rows;
use pgrx::prelude::*;

use super::compare::BATCH_BYTES;
use super::initial_copy::wait_for_prepared;

/// The rows that changes are about, and where they are.
pub struct Found {
    places: HashMap<RowDigest, Vec<pg_sys::ItemPointerData>>,
}

impl Found {
    /// Finds the rows that `changes` name. Without a log, writers are ordered at the table's home node, and a
    /// transaction that came first there may not have ended here.
    ///
    /// # Safety
    /// `relation` is open and locked for writing; `reader` reads its rows.
    #[allow(unsafe_code)]
    pub unsafe fn of(
        relation: pg_sys::Relation,
        reader: &ImageReader,
        changes: &[u8],
        has_log: bool,
    ) -> Result<Self, Report> {
        let mut found = Found { places: digests_in(reader, changes)? };
        if found.places.is_empty() {
            return Ok(found);
        }
        // SAFETY: `relation` is open and locked for writing.
        while let Some(writer) = unsafe { found.scan_table(relation, has_log) }? {
            wait_for_transaction(writer);
        }
        Ok(found)
    }

    /// Scans the table. Stops early at a wanted row that is being written, and returns the writing transaction.
    ///
    /// SAFETY: `relation` is open and locked for writing.
    #[allow(unsafe_code)]
    unsafe fn scan_table(
        &mut self,
        relation: pg_sys::Relation,
        has_log: bool,
    ) -> Result<Option<pg_sys::TransactionId>, Report> {
        self.places.values_mut().for_each(Vec::clear);
        // SAFETY: `relation` is open and locked; the snapshots outlive the scan, which is ended below or by the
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
                check_for_interrupts();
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

    /// Removes and returns the ctid of one row with this digest.
    pub fn take(&mut self, digest: &RowDigest) -> Option<pg_sys::ItemPointerData> {
        self.places.get_mut(digest)?.pop()
    }

    /// Records a row that was written after the scan, given as its image.
    pub fn record(&mut self, image: &[u8], place: pg_sys::ItemPointerData) {
        if self.places.is_empty() {
            return;
        }
        if let Some(places) = self.places.get_mut(&fdw::digest(image)) {
            places.push(place);
        }
    }
}

/// Collects the digests of the rows that `changes` name.
fn digests_in(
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

/// For each row of the transition tables, sends the removal of all identical rows, and then those that exist now.
///
/// # Safety
/// `relation` is open, and each transition table is null or holds rows of it.
#[allow(unsafe_code)]
pub unsafe fn present_rows(
    relation: pg_sys::Relation,
    tables: [*mut pg_sys::Tuplestorestate; 2],
    writer: &mut ImageWriter,
    send: &mut dyn FnMut(&mut Vec<u8>) -> Result<(), Report>,
) -> Result<(), Report> {
    // SAFETY: `relation` is open and locked; the writer lock is held, or the log refuses what others have done.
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
            check_for_interrupts();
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
