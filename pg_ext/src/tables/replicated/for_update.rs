//! FOR UPDATE of a row that foreign keys of other tables reference locks it in all copies.
//!
//! The writer lock keeps other writers of the row out. The check of a foreign key takes none: it locks the copy on the
//! node of the referencing row, and has to wait there.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::ffi::c_void;
use std::ptr::null_mut;

use cluster::metadata::LogVersion;
use cluster::replication::Change;
use fdw::ImageWriter;
use pg::Report;
use pg::lists::{cells, entry_at};
use pgrx::prelude::*;

use super::apply;
use super::key::Key;
use super::referrers::referenced_columns;
use super::ship::Outgoing;
use crate::catalog::{database, registry};
use crate::node::serving;
use crate::node::session_kind::is_node_session;

thread_local! {
    /// PostgreSQL's function for the next row of a LockRows node.
    static LOCK_NEXT: Cell<pg_sys::ExecProcNodeMtd> = const { Cell::new(None) };
    /// The replicated tables that were referenced when a statement last locked their rows.
    static REFERENCED: RefCell<HashSet<pg_sys::Oid>> = RefCell::default();
}

/// Whether a statement has FOR UPDATE. Raises nothing.
///
/// # Safety
/// `statement` has been started.
pub unsafe fn locks_for_update(statement: *mut pg_sys::QueryDesc) -> bool {
    // SAFETY: a plan has a list of PlanRowMarks.
    unsafe {
        cells::<pg_sys::PlanRowMark>((*(*statement).plannedstmt).rowMarks)
            .any(|mark| (*mark).markType == pg_sys::RowMarkType::ROW_MARK_EXCLUSIVE)
    }
}

/// Has a statement lock referenced rows of replicated tables on the other nodes, too, before it returns them.
///
/// # Safety
/// `statement` has been started, and is to be run.
pub unsafe fn lock_in_all_copies(statement: *mut pg_sys::QueryDesc) -> Result<(), Report> {
    let is_a_clients = !(is_node_session() || apply::is_applying());
    if !is_a_clients || !database::in_cluster_database() {
        return Ok(());
    }
    let mut is_any = false;
    // SAFETY: a plan has a list of PlanRowMarks, whose indexes lead into the executor's range table.
    let tables = unsafe {
        cells::<pg_sys::PlanRowMark>((*(*statement).plannedstmt).rowMarks)
            .filter(|mark| (**mark).markType == pg_sys::RowMarkType::ROW_MARK_EXCLUSIVE)
            .map(|mark| (*entry_at((*(*statement).estate).es_range_table, (*mark).rti)).relid)
            .collect::<Vec<_>>()
    };
    for rel in tables {
        // Nodes of earlier releases cannot read the request.
        let is_referenced = registry()?.triggered_of(rel).is_some()
            && serving::all_have(LogVersion(3))
            && !referenced_columns(rel)?.is_empty();
        REFERENCED
            .with_borrow_mut(|all| if is_referenced { all.insert(rel) } else { all.remove(&rel) });
        is_any |= is_referenced;
    }
    if is_any {
        // SAFETY: the plan's nodes have been made, and none has run.
        unsafe { wrap((*statement).planstate, null_mut()) };
    }
    Ok(())
}

/// Gives every LockRows node of a plan [`next_locked`] for its function.
#[pg_guard]
unsafe extern "C-unwind" fn wrap(node: *mut pg_sys::PlanState, nothing: *mut c_void) -> bool {
    // SAFETY: the walker passes valid nodes. It may come to that of a sub-select twice.
    unsafe {
        let is_wrapped =
            (*node).ExecProcNodeReal.is_some_and(|it| it as *const () == next_locked as *const ());
        if (*node).type_ == pg_sys::NodeTag::T_LockRowsState && !is_wrapped {
            LOCK_NEXT.set((*node).ExecProcNodeReal);
            (*node).ExecProcNodeReal = Some(next_locked);
        }
        pg_sys::planstate_tree_walker(node, Some(wrap), nothing)
    }
}

/// Returns the next row of a LockRows node after locking it on the other nodes. A frame without destructors.
unsafe extern "C-unwind" fn next_locked(
    node: *mut pg_sys::PlanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: the executor calls it for a LockRows node, of which `wrap` has kept the function.
    unsafe {
        let row = LOCK_NEXT.get().map_or(null_mut(), |lock_next| lock_next(node));
        if !row.is_null() && u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
            pg::callback(|| {
                for mark in cells::<pg_sys::ExecAuxRowMark>(
                    (*node.cast::<pg_sys::LockRowsState>()).lr_arowMarks,
                ) {
                    lock_elsewhere(&*(*mark).rowmark)?;
                }
                Ok(())
            });
        }
        row
    }
}

/// SAFETY: `mark` is that of a LockRows node which has just returned a row.
unsafe fn lock_elsewhere(mark: &pg_sys::ExecRowMark) -> Result<(), Report> {
    let is_wanted = mark.ermActive
        && mark.markType == pg_sys::RowMarkType::ROW_MARK_EXCLUSIVE
        && REFERENCED.with_borrow(|all| all.contains(&mark.relid));
    let Some(table) = registry()?.triggered_of(mark.relid).filter(|_| is_wanted) else {
        return Ok(());
    };
    let mut outgoing = Outgoing::to_others(table.table_id)?;
    // SAFETY: the relation is open, and `curCtid` is the place of the row's version that has been locked.
    unsafe {
        let key = Key::of(mark.relation);
        let fetch = (*(*mark.relation).rd_tableam).tuple_fetch_row_version;
        let Some(fetch) = fetch.filter(|_| key.index.is_some()) else { return Ok(()) };
        let (row, mut place) = (pg_sys::table_slot_create(mark.relation, null_mut()), mark.curCtid);
        let mut writer = ImageWriter::new((*mark.relation).rd_att, &key.columns);
        if fetch(mark.relation, &raw mut place, &raw mut pg_sys::SnapshotAnyData, row) {
            writer.bytes.push(Change::Lock.code());
            writer.key(row)?;
        }
        pg_sys::ExecDropSingleTupleTableSlot(row);
        outgoing.send(&mut writer.bytes)?;
        writer.finish();
    }
    outgoing.wait()
}
