//! The executor's callbacks for modifications. Their frames have no destructors.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::callback;
use pg::compat::raw;
use pgrx::pg_sys::{self, EState, List, ModifyTableState, ResultRelInfo, TupleTableSlot};

use super::recheck::recheck_row;
use super::state::ModifyState;
use super::update::Done;
use super::{
    buffer, conflict_resolver, insert as inserting, reported, row_movement, transition,
    update as updating,
};
use crate::row_triggers;

/// BeginForeignModify.
pub unsafe extern "C-unwind" fn begin_modify(
    node: *mut ModifyTableState,
    info: *mut ResultRelInfo,
    private: *mut List,
    _subplan: i32,
    flags: i32,
) {
    if flags as u32 & pg_sys::EXEC_FLAG_EXPLAIN_ONLY != 0 {
        return;
    }
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe { callback(|| updating::begin(node, info, private)) }
}

/// BeginForeignInsert.
pub unsafe extern "C-unwind" fn begin_insert(
    node: *mut ModifyTableState,
    info: *mut ResultRelInfo,
) {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe { callback(|| inserting::begin(node, info)) }
}

/// Checks a new row by the policies of its table, which the executor does for local tables only. A frame without
/// destructors.
unsafe fn check_policies(estate: *mut EState, info: *mut ResultRelInfo, slot: *mut TupleTableSlot) {
    // SAFETY: `slot` holds a row of `info`, which belongs to `estate`; this frame has no destructors.
    unsafe {
        if (*info).ri_WithCheckOptions.is_null() {
            return;
        }
        raw::ExecWithCheckOptions(pg_sys::WCOKind::WCO_RLS_INSERT_CHECK, info, slot, estate);
        // A row that an UPDATE moves is inserted, too, and must pass the UPDATE policies. With ON CONFLICT DO UPDATE
        // those policies apply to the conflicting rows instead.
        if (*info).ri_onConflict.is_null() {
            raw::ExecWithCheckOptions(pg_sys::WCOKind::WCO_RLS_UPDATE_CHECK, info, slot, estate);
        }
    }
}

/// ExecForeignInsert.
pub unsafe extern "C-unwind" fn insert(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    _plan_slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        let row = insert_row(estate, info, slot);
        reported::process_reports(estate);
        row
    }
}

/// Inserts one row, or resolves its conflict. A frame without destructors.
unsafe fn insert_row(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        row_triggers::begin_row(info, pg_sys::CmdType::CMD_INSERT);
        check_policies(estate, info, slot);
        match callback(|| inserting::insert_one(info, slot)) {
            inserting::Done::Row(row) => {
                if !row.is_null() {
                    let capture = callback(|| inserting::copied_to(info));
                    if !capture.is_null() {
                        return transition::collect_copied(capture, estate, info, row);
                    }
                    let (transition, operation) = callback(|| inserting::collected_in(info));
                    transition::collect(transition, operation, estate, info, null_mut(), row);
                }
                row
            }
            inserting::Done::Conflicting => conflict_resolver::resolve(estate, info, slot),
        }
    }
}

/// ExecForeignBatchInsert.
pub unsafe extern "C-unwind" fn batch_insert(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slots: *mut *mut TupleTableSlot,
    _plan_slots: *mut *mut TupleTableSlot,
    count: *mut i32,
) -> *mut *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        let mut i = 0;
        while i < *count as usize {
            check_policies(estate, info, *slots.add(i));
            i += 1;
        }
        let inserted = callback(|| inserting::batch(info, slots, *count as usize));
        *count = inserted as i32;
        reported::process_reports(estate);
    }
    slots
}

/// GetForeignModifyBatchSize.
pub unsafe extern "C-unwind" fn batch_size(info: *mut ResultRelInfo) -> i32 {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe { callback(|| Ok(inserting::batch_size(info) as i32)) }
}

/// ExecForeignUpdate.
pub unsafe extern "C-unwind" fn update(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        let row = update_row(estate, info, slot, plan_slot);
        reported::process_reports(estate);
        row
    }
}

/// Updates or moves one row, and rechecks it after a concurrent change. A frame without destructors.
unsafe fn update_row(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        let (mut slot, mut old) = (slot, plan_slot);
        let operation = pg_sys::CmdType::CMD_UPDATE;
        row_triggers::begin_row(info, operation);
        let transition = callback(|| updating::collected_in(info));
        if !row_movement::fire_before_delete(estate, info, slot, plan_slot) {
            return null_mut();
        }
        loop {
            check_policies(estate, info, slot);
            match callback(|| updating::change_one(info, slot, old)) {
                Done::Row(row) => {
                    if !row.is_null() && !transition.is_null() {
                        let mut old = row_movement::old_row(info, plan_slot);
                        let old = old.as_mut().map_or(null_mut(), |row| &raw mut *row);
                        transition::collect(transition, operation, estate, info, old, row);
                    }
                    return row;
                }
                Done::InOtherRange => {
                    let mut read = row_movement::old_row(info, plan_slot);
                    let old = match old == plan_slot {
                        true => read.as_mut().map_or(null_mut(), |row| &raw mut *row),
                        false => {
                            callback(|| Ok(pg_sys::ExecFetchSlotHeapTuple(old, true, null_mut())))
                        }
                    };
                    transition::collect(transition, operation, estate, info, old, slot);
                    row_movement::fire_after_delete(estate, info, old);
                    raw::ExecARInsertTriggers(estate, info, slot, null_mut(), null_mut());
                    return slot;
                }
                Done::MovedOut => {
                    let mut old = row_movement::old_row(info, plan_slot);
                    let old = old.as_mut().map_or(null_mut(), |row| &raw mut *row);
                    transition::collect(transition, operation, estate, info, old, null_mut());
                    row_movement::fire_after_delete(estate, info, old);
                    let node = callback(|| row_movement::node_of(info));
                    let is_there = row_movement::insert(node, info, slot);
                    return if is_there { slot } else { null_mut() };
                }
                // The newest version is locked, so a remote trigger has skipped the update.
                Done::NotFound if old != plan_slot => return null_mut(),
                Done::NotFound => (slot, old) = recheck_row(estate, info, slot, plan_slot),
            }
            if slot.is_null() {
                return slot;
            }
        }
    }
}

/// ExecForeignDelete.
pub unsafe extern "C-unwind" fn delete(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        let row = delete_row(estate, info, slot, plan_slot);
        reported::process_reports(estate);
        row
    }
}

/// Deletes one row, and rechecks it after a concurrent change. A frame without destructors.
unsafe fn delete_row(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_slot: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        let mut old = plan_slot;
        let transition = callback(|| updating::collected_in(info));
        loop {
            match callback(|| updating::change_one(info, slot, old)) {
                Done::Row(row) => {
                    if !row.is_null() && !transition.is_null() {
                        let mut old = row_movement::old_row(info, plan_slot);
                        let old = old.as_mut().map_or(null_mut(), |row| &raw mut *row);
                        let operation = pg_sys::CmdType::CMD_DELETE;
                        transition::collect(transition, operation, estate, info, old, null_mut());
                    }
                    return row;
                }
                Done::NotFound if old == plan_slot => {
                    (_, old) = recheck_row(estate, info, slot, plan_slot);
                }
                // Only an UPDATE moves rows.
                Done::NotFound | Done::MovedOut | Done::InOtherRange => return null_mut(),
            }
            if old.is_null() {
                return old;
            }
        }
    }
}

/// EndForeignModify. No request is pending at this point.
pub unsafe extern "C-unwind" fn end_modify(_estate: *mut EState, _info: *mut ResultRelInfo) {}

/// EndForeignInsert. The first of a statement's relations has all of them send
/// their last rows, then each waits for its own.
pub unsafe extern "C-unwind" fn end_insert(estate: *mut EState, info: *mut ResultRelInfo) {
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe {
        callback(|| {
            buffer::send_all(estate)?;
            match ModifyState::of(info) {
                Some(state) => state.flush_buffer(),
                None => Ok(()),
            }
        })
    }
}
