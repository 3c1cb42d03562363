//! Sends a statement's changes to the other nodes.
//!
//! Changes are sent and applied in the order in which they were made. Where statements nest (a trigger of the table, or
//! a function of the statement, writes the table again) the inner one's changes would leave first: then keys are sent,
//! each with the row that has it now. That loses which row has taken which key, so it is avoided or refused where
//! foreign keys need to know.

use std::collections::HashSet;
use std::ptr::null_mut;

use cluster::replication::Change;
use cluster::{NodeId, TableId};
use fdw::ImageWriter;
use fdw::session::{Call, Calling, Everywhere};
use pg::Report;
use pg::copy_progress::CopyProgress;
use pg::transition::Rows;
use pgrx::prelude::*;

use super::compare::BATCH_BYTES;
use super::key::Key;
use super::key_changes::{changes_columns, goes_in_order};
use super::lock::lock_table;
use super::overlap::Overlap;
use super::partitioned_transition::Transition;
use super::{by_content, epoch, referrers, serving};
use crate::catalog::registry;
use crate::node::identity;
use crate::rpc::peers::others;

/// Applies a table's changes on the other nodes. Without transition tables the change is a TRUNCATE.
///
/// SAFETY: an open relation with rows, and transition tables of it.
#[allow(unsafe_code)]
pub unsafe fn send(
    relation: pg_sys::Relation,
    [old, new]: Transition,
    overlap: Overlap,
    gone: Change,
    is_guarded: bool,
) -> Result<(), Report> {
    // SAFETY: `relation` is open, and each transition table is null or holds rows of it.
    unsafe {
        let rel = (*relation).rd_id;
        let Some(table) = registry()?.replicated_of(rel) else { return Ok(()) };
        let mut outgoing = Outgoing { is_guarded, ..Outgoing::to_others(table.table_id)? };
        if outgoing.nodes.is_empty() {
            return Ok(());
        }
        let key = Key::of(relation);
        let descriptor = (*relation).rd_att;
        // An UPDATE that leaves keys as they are takes no row away.
        let takes_rows_away = match (old.is_null(), new.is_null()) {
            (_, true) => true,
            (true, false) => false,
            (false, false) if !serving::is_anyone_down()? => false,
            (false, false) => {
                let columns = [key.columns.clone(), referrers::referenced_columns(rel)?].concat();
                overlap != Overlap::None || changes_columns(descriptor, &columns, old, new)?
            }
        };
        if takes_rows_away {
            serving::check_referrers(rel)?;
        }
        let is_in_order = goes_in_order(relation, &key, [old, new], overlap, &outgoing.nodes)?;
        let mut writer = ImageWriter::new(descriptor, &key.columns);
        if old.is_null() && new.is_null() {
            writer.bytes.push(Change::Truncate.code());
        } else if !is_in_order {
            if key.index.is_none() {
                // Concurrent transactions could insert identical rows.
                lock_table(table.table_id)?;
            }
            present_rows(relation, &key, [old, new], &mut writer, &mut |bytes| {
                outgoing.send(bytes)
            })?;
        } else {
            changes(descriptor, [old, new], gone, &mut writer, &mut |bytes| outgoing.send(bytes))?;
        }
        outgoing.send(&mut writer.bytes)?;
        writer.finish();
        outgoing.wait()
    }
}

/// Sends every row of a table as new. For a copy that is empty.
///
/// # Safety
/// `relation` is open and locked against writers.
#[allow(unsafe_code)]
pub unsafe fn all_rows(
    relation: pg_sys::Relation,
    key: &Key,
    send: &mut dyn FnMut(&mut Vec<u8>) -> Result<(), Report>,
) -> Result<(), Report> {
    // SAFETY: `relation` is open and locked; a scan with the active snapshot, ended below or by the transaction.
    unsafe {
        let blocks =
            pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM);
        let mut progress = CopyProgress::begin((*relation).rd_id, i64::from(blocks));
        let mut rows = 0;
        let mut writer = ImageWriter::new((*relation).rd_att, &key.columns);
        let slot = pg_sys::table_slot_create(relation, null_mut());
        let snapshot = pg_sys::GetActiveSnapshot();
        let scan = pg_sys::table_beginscan(relation, snapshot, 0, null_mut());
        let forward = pg_sys::ScanDirection::ForwardScanDirection;
        while pg_sys::table_scan_getnextslot(scan, forward, slot) {
            check_for_interrupts();
            writer.bytes.push(Change::Insert.code());
            writer.row(slot)?;
            rows += 1;
            if writer.bytes.len() >= BATCH_BYTES {
                send(&mut writer.bytes)?;
                let (block, _) = pgrx::itemptr::item_pointer_get_both((*slot).tts_tid);
                progress.advance(std::mem::take(&mut rows), i64::from(block));
            }
        }
        pg_sys::table_endscan(scan);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        if !writer.bytes.is_empty() {
            send(&mut writer.bytes)?;
        }
        writer.finish();
        progress.end();
    }
    Ok(())
}

/// Encodes changes in their original order; `gone` is used for rows without new versions. `send` drains each full
/// batch.
///
/// # Safety
/// Transition tables of one event, null or valid, with rows of the descriptor.
#[allow(unsafe_code)]
pub unsafe fn changes(
    descriptor: pg_sys::TupleDesc,
    [old, new]: Transition,
    gone: Change,
    writer: &mut ImageWriter,
    send: &mut dyn FnMut(&mut Vec<u8>) -> Result<(), Report>,
) -> Result<(), Report> {
    // SAFETY: each transition table is null or holds rows of `descriptor`.
    unsafe {
        let mut old = Rows::of(descriptor, old);
        let mut new = Rows::of(descriptor, new);
        let change = match (&old, &new) {
            (Some(_), Some(_)) => Change::Update,
            (Some(_), None) => gone,
            _ => Change::Insert,
        };
        loop {
            let before = old.as_mut().and_then(|rows| rows.next());
            let after = new.as_mut().and_then(|rows| rows.next());
            if before.is_none() && after.is_none() {
                break;
            }
            writer.bytes.push(change.code());
            before.map_or(Ok(()), |slot| writer.key(slot))?;
            after.map_or(Ok(()), |slot| writer.row(slot))?;
            if writer.bytes.len() >= BATCH_BYTES {
                send(&mut writer.bytes)?;
            }
        }
        old.into_iter().chain(new).for_each(Rows::end);
    }
    Ok(())
}

/// Encodes the current row of each key that was touched. Rows that are gone go first: others may have taken their place
/// in another unique index.
///
/// # Safety
/// `relation` is open, and each transition table is null or holds rows of it.
#[allow(unsafe_code)]
pub unsafe fn present_rows(
    relation: pg_sys::Relation,
    key: &Key,
    tables: [*mut pg_sys::Tuplestorestate; 2],
    writer: &mut ImageWriter,
    send: &mut dyn FnMut(&mut Vec<u8>) -> Result<(), Report>,
) -> Result<(), Report> {
    let Some(index) = key.index else {
        // SAFETY: `relation` is open, and each transition table is null or holds rows of it.
        return unsafe { by_content::present_rows(relation, tables, writer, send) };
    };
    // SAFETY: `relation` is open and locked; the table is ours to read, its writer lock is held.
    unsafe {
        pg_sys::CommandCounterIncrement();
        let descriptor = (*relation).rd_att;
        let found = pg_sys::table_slot_create(relation, null_mut());
        let mut seen = HashSet::new();
        for change in [Change::Absent, Change::Present] {
            seen.clear();
            for table in tables {
                let Some(mut rows) = Rows::of(descriptor, table) else { continue };
                while let Some(slot) = rows.next() {
                    let start = writer.bytes.len();
                    writer.bytes.push(change.code());
                    writer.key(slot)?;
                    let is_new = seen.insert(writer.bytes[start + 1..].to_vec());
                    let mode = pg_sys::LockTupleMode::LockTupleNoKeyExclusive;
                    let exists = is_new
                        && pg_sys::RelationFindReplTupleByIndex(relation, index, mode, slot, found);
                    if !is_new || exists != (change == Change::Present) {
                        writer.bytes.truncate(start);
                        continue;
                    }
                    if exists {
                        writer.row(found)?;
                    }
                    if writer.bytes.len() >= BATCH_BYTES {
                        send(&mut writer.bytes)?;
                    }
                }
                rows.end();
            }
        }
        pg_sys::ExecDropSingleTupleTableSlot(found);
    }
    Ok(())
}

/// The report of a failure to write on another node: if it could not be reached,
/// with what that means for a replicated table.
pub fn needs_all_nodes(error: pg::Error) -> Report {
    let is_unreachable =
        matches!(error, pg::Error::CouldNotConnect { .. } | pg::Error::ConnectionLost { .. });
    let report = Report::from(error);
    if !is_unreachable {
        return report;
    }
    let bare = Report::new(report.code, report.message)
        .hint("A replicated table is written on all nodes of the cluster at once; reading it needs this node alone.");
    match report.detail {
        Some(detail) => bare.detail(detail),
        None => bare,
    }
}

/// Sends batches to other nodes, one at a time: the next is built here while one is applied there.
pub struct Outgoing {
    table: TableId,
    pub nodes: Vec<NodeId>,
    sessions: Option<Everywhere>,
    under_way: Option<Calling>,
    /// Each batch begins with [`Change::Guard`].
    is_guarded: bool,
}

impl Outgoing {
    /// Addresses all other active nodes. A node that is down catches up before it is active again.
    pub fn to_others(table: TableId) -> Result<Self, Report> {
        Ok(Self::to(table, others()?))
    }

    /// Addresses the given nodes.
    pub fn to(table: TableId, nodes: Vec<NodeId>) -> Self {
        Outgoing { table, nodes, sessions: None, under_way: None, is_guarded: false }
    }

    /// Sends the batch in `bytes`, if there is one, and clears it.
    pub fn send(&mut self, bytes: &mut Vec<u8>) -> Result<(), Report> {
        if bytes.is_empty() || self.nodes.is_empty() {
            bytes.clear();
            return Ok(());
        }
        if self.sessions.is_none() {
            self.sessions = Some(Everywhere::open(&self.nodes).map_err(needs_all_nodes)?);
        }
        self.collect()?;
        if self.is_guarded {
            bytes.insert(0, Change::Guard.code());
        }
        let me = identity::my_identity()?.node_id;
        let call = Call::new("SELECT shardman.apply_changes($1, $2, $3, $4)");
        let call = call.text(&me.to_string()).text(&epoch::to_send()?.to_string());
        let call = call.text(&self.table.to_string()).binary(bytes);
        if let Some(sessions) = &self.sessions {
            self.under_way = Some(sessions.call(call, true).map_err(needs_all_nodes)?);
        }
        bytes.clear();
        Ok(())
    }

    fn collect(&mut self) -> Result<(), Report> {
        self.under_way.take().map_or(Ok(()), Calling::collect).map_err(needs_all_nodes)
    }

    /// Waits until all nodes have applied what was sent.
    pub fn wait(mut self) -> Result<(), Report> {
        self.collect()
    }
}
