//! UPDATE that takes a row from another server's partition: the row is deleted
//! there, and put by PostgreSQL's tuple routing where it belongs now.
//!
//! PostgreSQL moves rows of local partitions itself and leaves foreign ones to
//! their wrappers. A moved row is not found a second time: no scan of the
//! statement sees what the statement has written (scans are bound when it
//! begins).
#![allow(unsafe_code)]

use pg::compat::{self, raw};
use pg::{Error, Report, callback};
use pgrx::pg_sys;

use super::policies::check_updated;
use super::state::ModifyState;
use super::{pipeline, transition};
use crate::session::{self, Target};
use crate::{cluster_map, row_triggers};

/// Whether the new row belongs to another partition than the old one. False unless the partition is updated through its
/// parent; otherwise the remote server refuses the row.
///
/// # Safety
/// `state` belongs to the result relation `info`, and `slot` holds the whole new row.
pub unsafe fn belongs_elsewhere(
    state: &ModifyState,
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
) -> Result<bool, Error> {
    let node = state.node;
    // SAFETY: `node` is checked for null, the relation is open, and `slot` holds the whole new row.
    unsafe {
        Ok(state.operation == pg_sys::CmdType::CMD_UPDATE
            && !node.is_null()
            && (*node).rootResultRelInfo != info
            && (*(*(*info).ri_RelationDesc).rd_rel).relispartition
            && (state.fires_triggers || !has_row_triggers((*info).ri_TrigDesc))
            && !pg_sys::ExecPartitionCheck(info, slot, (*node).ps.state, false))
    }
}

/// Deletes a row that moves to another partition, after its BEFORE UPDATE triggers, which may change the new row.
/// Returns false if they skip the update or the row is gone.
///
/// # Safety
/// [`belongs_elsewhere`] has returned true for these arguments, and `plan_slot` has the old row's ctid.
pub unsafe fn delete_moved_row(
    state: &mut ModifyState,
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    plan_slot: *mut pg_sys::TupleTableSlot,
) -> Result<bool, Error> {
    // SAFETY: the state of an UPDATE has a node; `slot` holds the new row and `plan_slot` the old row's ctid.
    unsafe {
        let of_parent = (*(*state.node).rootResultRelInfo).ri_TrigDesc;
        let has_any = of_parent.as_ref().is_some_and(|t| t.trig_update_before_row);
        let have_run = (*info).ri_TrigDesc.as_ref().is_some_and(|t| t.trig_update_before_row);
        if has_any && !have_run {
            if !state.before_update((*info).ri_RelationDesc, slot, plan_slot)? {
                return Ok(false);
            }
            if pg_sys::ExecPartitionCheck(info, slot, (*state.node).ps.state, false) {
                return Err(Report::not_supported(
                    "cannot move a row that a BEFORE UPDATE trigger brings back to its partition",
                )
                .detail("The triggers have run, and would run again with an UPDATE over there.")
                .into());
            }
        }
        let was_there = state.delete_moved_row(plan_slot)?;
        if !was_there {
            check_lost_row(state, info, pg_sys::CmdType::CMD_DELETE)?;
        }
        Ok(was_there)
    }
}

/// Fails for a row that was locked when it was read and is not found by `command`, if a trigger or function of the
/// statement may have changed it. Otherwise another part of the statement has, or a trigger there leaves it as it is.
///
/// # Safety
/// `state` is that of `info`, in a running UPDATE or DELETE.
pub unsafe fn check_lost_row(
    state: &ModifyState,
    info: *mut pg_sys::ResultRelInfo,
    command: pg_sys::CmdType::Type,
) -> Result<(), Error> {
    // SAFETY: such a state has the executor's node, and a relation on a node is a leaf.
    let is_lost = matches!(state.slot.target, Target::Node(_))
        && unsafe {
            session::has_nested_writes((*state.node).ps.state)
                && !row_triggers::owner_changes_rows((*info).ri_RelationDesc, command)
        };
    if is_lost { Err(pipeline::modified_by_trigger(state.operation)) } else { Ok(()) }
}

/// Whether the node has moved an updated row to another range, and local triggers have to fire for that.
///
/// # Safety
/// `state` belongs to `info`; `slot` holds the returned row, and `plan_slot` has the old row's ctid.
pub unsafe fn has_changed_range(
    state: &ModifyState,
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    plan_slot: *mut pg_sys::TupleTableSlot,
) -> Result<bool, Error> {
    let Some(map) = cluster_map::map().filter(|_| state.watches_ranges) else { return Ok(false) };
    // SAFETY: a ctid is passed by reference; ranges are watched only where triggers were installed.
    let (rows, triggers) = unsafe {
        let old: *const pg_sys::ItemPointerData = state.ctid_of(plan_slot)?.cast_mut_ptr();
        ([*old, (*slot).tts_tid], &*(*info).ri_TrigDesc)
    };
    if map.are_in_one_range(rows) {
        return Ok(false);
    }
    if triggers.trig_delete_before_row || triggers.trig_insert_before_row {
        return Err(Report::not_supported(
            "a BEFORE INSERT or DELETE trigger cannot fire for a row that another node moves to another range",
        )
        .detail("The table's BEFORE triggers use more than their row, so they run where the client is connected.")
        .hint("Delete the row, and insert it with the new value.")
        .into());
    }
    Ok(true)
}

/// Whether the executor fires UPDATE row triggers around our callback. It would not know that the row was deleted and
/// inserted instead.
unsafe fn has_row_triggers(triggers: *const pg_sys::TriggerDesc) -> bool {
    // SAFETY: `triggers` is null or the descriptor of an open result relation.
    unsafe {
        triggers.as_ref().is_some_and(|t| t.trig_update_before_row || t.trig_update_after_row)
    }
}

/// The executor's node of the UPDATE that `info` belongs to.
///
/// # Safety
/// `info` is a result relation of this wrapper in a running statement.
pub unsafe fn node_of(
    info: *mut pg_sys::ResultRelInfo,
) -> Result<*mut pg_sys::ModifyTableState, Error> {
    // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
    unsafe { ModifyState::of(info) }
        .map(|state| state.node)
        .ok_or_else(|| Report::internal("a foreign modification was not begun").into())
}

/// A row as it was before the statement; `None` if the plan has left it out, since nobody wants to see it. A frame
/// without destructors.
///
/// # Safety
/// `info` belongs to a running UPDATE or DELETE, and `plan_slot` is the current row of its plan.
pub unsafe fn old_row(
    info: *mut pg_sys::ResultRelInfo,
    plan_slot: *mut pg_sys::TupleTableSlot,
) -> Option<pg_sys::HeapTupleData> {
    // SAFETY: `ri_RowIdAttNo` is a junk column of `plan_slot`, whose value is a whole row.
    unsafe {
        let number = (*info).ri_RowIdAttNo;
        let at = usize::try_from(number - 1).ok()?;
        if (*plan_slot).tts_nvalid < number {
            raw::slot_getsomeattrs_int(plan_slot, i32::from(number));
        }
        if *(*plan_slot).tts_isnull.add(at) {
            return None;
        }
        // A join may have packed it, with a short header.
        let packed = (*(*plan_slot).tts_values.add(at)).cast_mut_ptr();
        let header: pg_sys::HeapTupleHeader = raw::pg_detoast_datum(packed).cast();
        let mut row = std::mem::zeroed::<pg_sys::HeapTupleData>();
        row.t_len = pg_sys::VARSIZE!(header).get() as u32;
        row.t_data = header;
        let no_block = pg_sys::BlockIdData { bi_hi: u16::MAX, bi_lo: u16::MAX };
        row.t_self = pg_sys::ItemPointerData { ip_blkid: no_block, ip_posid: 0 };
        Some(row)
    }
}

/// Fires the local BEFORE DELETE triggers of a row if it moves to another partition. Returns false if they skip the
/// deletion. A frame without destructors.
///
/// # Safety
/// The arguments are those of ExecForeignUpdate; `slot` holds the whole new row.
pub unsafe fn fire_before_delete(
    estate: *mut pg_sys::EState,
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    plan_slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: `info` and the slots belong to a running UPDATE; this frame has no destructors.
    unsafe {
        let triggers = (*info).ri_TrigDesc;
        if triggers.is_null() || !(*triggers).trig_delete_before_row {
            return true;
        }
        let leaves = callback(|| match ModifyState::of(info) {
            Some(state) => belongs_elsewhere(state, info, slot),
            None => Ok(false),
        });
        let Some(mut old) = old_row(info, plan_slot).filter(|_| leaves) else { return true };
        let node = callback(|| node_of(info));
        compat::fire_before_delete(estate, &raw mut (*node).mt_epqstate, info, &raw mut old)
    }
}

/// Queues the local AFTER DELETE triggers of a moved row, and keeps PostgreSQL from firing its AFTER UPDATE triggers. A
/// frame without destructors.
///
/// # Safety
/// `info` is a result relation of `estate`; `old` is null or the deleted row.
pub unsafe fn fire_after_delete(
    estate: *mut pg_sys::EState,
    info: *mut pg_sys::ResultRelInfo,
    old: *mut pg_sys::HeapTupleData,
) {
    // SAFETY: the trigger descriptor is the statement's own copy, and `old` is checked for null.
    unsafe {
        let Some(triggers) = (*info).ri_TrigDesc.as_mut() else { return };
        triggers.trig_update_after_row = false;
        if triggers.trig_delete_after_row && !old.is_null() {
            let (nowhere, nobody) = (std::ptr::null_mut(), std::ptr::null_mut());
            raw::ExecARDeleteTriggers(estate, info, nowhere, old, nobody, false);
        }
    }
}

/// Routes and inserts a row that was deleted from the partition `info`. Returns false if the new partition skips it. A
/// frame without destructors.
///
/// # Safety
/// `info` is a result relation of the running UPDATE `node`, and `slot` holds the whole row.
pub unsafe fn insert(
    node: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: `node` is a running UPDATE. The routing state is created in its query context, and the executor cleans it
    // up like its own.
    unsafe {
        let estate = (*node).ps.state;
        let root = (*node).rootResultRelInfo;
        let previous = pg_sys::CurrentMemoryContext;
        if (*node).mt_partition_tuple_routing.is_null() {
            pg_sys::CurrentMemoryContext = (*estate).es_query_cxt;
            (*node).mt_partition_tuple_routing =
                raw::ExecSetupPartitionTupleRouting(estate, (*root).ri_RelationDesc);
            (*node).mt_root_tuple_slot =
                raw::table_slot_create((*root).ri_RelationDesc, std::ptr::null_mut());
            pg_sys::CurrentMemoryContext = previous;
        }
        let to_root = raw::ExecGetChildToRootMap(info);
        let row = if to_root.is_null() {
            slot
        } else {
            raw::execute_attr_map_slot((*to_root).attrMap, slot, (*node).mt_root_tuple_slot)
        };
        let routing = (*node).mt_partition_tuple_routing;
        let home = raw::ExecFindPartition(node, root, routing, row, estate);
        let to_home = compat::map_to_partition(estate, home);
        let row = if to_home.is_null() {
            row
        } else {
            raw::execute_attr_map_slot((*to_home).attrMap, row, (*home).ri_PartitionTupleSlot)
        };
        (*row).tts_tableOid = (*(*home).ri_RelationDesc).rd_id;
        let triggers = (*home).ri_TrigDesc;
        let has_triggers = !triggers.is_null() && (*triggers).trig_insert_before_row;
        if has_triggers {
            if !raw::ExecBRInsertTriggers(estate, home, row) {
                return false;
            }
            check_updated(estate, home, row, pg_sys::CmdType::CMD_INSERT);
        }
        let is_there = match (*home).ri_FdwRoutine.as_ref().map(|routine| routine.ExecForeignInsert)
        {
            Some(Some(foreign_insert)) => {
                let row = foreign_insert(estate, home, row, std::ptr::null_mut());
                if !row.is_null() {
                    let (nothing, nobody) = (std::ptr::null_mut(), std::ptr::null_mut());
                    raw::ExecARInsertTriggers(estate, home, row, nothing, nobody);
                }
                !row.is_null()
            }
            // BeginForeignInsert of such a wrapper has refused.
            Some(None) => false,
            None => {
                let relation = (*home).ri_RelationDesc;
                if (*(*relation).rd_rel).relhasindex && (*home).ri_IndexRelationDescs.is_null() {
                    raw::ExecOpenIndices(home, false);
                }
                // The description is the statement's own copy, and those triggers have fired.
                let fire = |fires| {
                    if has_triggers {
                        (*triggers).trig_insert_before_row = fires
                    }
                };
                fire(false);
                raw::ExecSimpleRelationInsert(home, estate, row);
                fire(true);
                let (transition, none) = (transition::of(node), std::ptr::null_mut());
                let update = pg_sys::CmdType::CMD_UPDATE;
                transition::collect(transition, update, estate, home, none, row);
                true
            }
        };
        // RETURNING and check options have to see what triggers and generated columns have made of the row.
        if is_there && row != slot {
            callback(|| {
                copy_by_name(row, slot);
                Ok(())
            });
        }
        is_there
    }
}

/// Stores a row in the slot of another partition, whose columns have other numbers.
///
/// SAFETY: `from` holds a row, and both slots have the same columns.
unsafe fn copy_by_name(from: *mut pg_sys::TupleTableSlot, to: *mut pg_sys::TupleTableSlot) {
    // SAFETY: the new tuple is formed before `to`, into which values may point, is cleared.
    unsafe {
        let map =
            pg_sys::convert_tuples_by_name((*from).tts_tupleDescriptor, (*to).tts_tupleDescriptor);
        let mut tuple = pg_sys::ExecCopySlotHeapTuple(from);
        if !map.is_null() {
            let source = tuple;
            tuple = pg_sys::execute_attr_map_tuple(source, map);
            pg_sys::heap_freetuple(source);
            pg_sys::free_conversion_map(map);
        }
        pg_sys::ExecForceStoreHeapTuple(tuple, to, true);
        ((*to).tts_tid, (*to).tts_tableOid) = ((*from).tts_tid, (*from).tts_tableOid);
    }
}
