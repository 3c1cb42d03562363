//! UPDATE and DELETE of one row, found by its ctid.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::{Error, Report, compat};
use pgrx::pg_sys::{self, CmdType};

use super::conflict::Conflict;
use super::pipeline;
use super::private::ModifyPrivate;
use super::row_movement::{belongs_elsewhere, check_lost_row, delete_moved_row, has_changed_range};
use super::source::{self, Changed};
use super::state::{ModifyState, Shape};
use super::transition::{self, Transition};
use crate::row_triggers;
use crate::session::Target;

/// BeginForeignModify, for INSERT too.
///
/// # Safety
/// The arguments are those of BeginForeignModify; `private` comes from PlanForeignModify.
pub unsafe fn begin(
    node: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    private: *mut pg_sys::List,
) -> Result<(), Error> {
    // SAFETY: `node` and `info` live as long as the statement, and an UPDATE or DELETE has a subplan.
    unsafe {
        let estate = (*node).ps.state;
        let operation = (*node).operation;
        let ctid = if matches!(operation, CmdType::CMD_UPDATE | CmdType::CMD_DELETE) {
            let subplan = (*(*node).ps.lefttree).plan;
            let number =
                pg_sys::ExecFindJunkAttributeInTlist((*subplan).targetlist, c"ctid".as_ptr());
            if number == 0 {
                return Err(Report::internal("the plan has no ctid column").into());
            }
            Some(number)
        } else {
            None
        };
        let mut private = ModifyPrivate::from_list(private);
        let is_pipelined = ctid.is_some() && pipeline::is_possible(node, info, &private)?;
        if is_pipelined {
            private.returning.clear();
        }
        let fires_triggers = row_triggers::install(estate, info)?;
        let watches_ranges = operation == CmdType::CMD_UPDATE
            && private.returning.contains(&pg_sys::SelfItemPointerAttributeNumber)
            && row_triggers::watched_range_column((*info).ri_RelationDesc)?.is_some();
        let state = ModifyState::create(Shape {
            operation,
            node: if ctid.is_some() { node } else { null_mut() },
            conflict: Conflict::nothing(private.does_nothing_on_conflict),
            private,
            estate: null_mut(),
            relation: (*info).ri_RelationDesc,
            fires_triggers,
            transition: transition::of(node),
            user: compat::user_of_target(estate, info),
            ctid,
            context: (*estate).es_query_cxt,
            buffered_for: None,
        })?;
        (*state).watches_ranges = watches_ranges;
        (*info).ri_FdwState = state.cast();
        (*state).is_pipelined = is_pipelined;
        let is_on_node = matches!((&*state).slot.target, Target::Node(_));
        let fires_before = (*info).ri_TrigDesc.as_ref().is_some_and(|triggers| {
            triggers.trig_update_before_row || triggers.trig_delete_before_row
        });
        if ctid.is_some()
            && (is_on_node || fires_before)
            && !pipeline::gives_each_row_once((*(*node).ps.lefttree).plan)
        {
            (*state).changed = Some(Changed::new());
        }
        if is_pipelined || (*state).changed.is_some() {
            source::watch(node, (*(*info).ri_RelationDesc).rd_id, state);
        }
    }
    Ok(())
}

/// The outcome of updating or deleting a row.
#[derive(Clone, Copy)]
pub enum Done {
    /// The slot to return to the executor; null if the row is gone.
    Row(*mut pg_sys::TupleTableSlot),
    /// The node has moved the row to another range of the partition.
    InOtherRange,
    /// The row was deleted and has to be inserted into its new partition.
    MovedOut,
    /// The version that was read is gone, so the row has to be rechecked.
    NotFound,
}

/// Updates or deletes one row.
///
/// # Safety
/// The arguments are those of ExecForeignUpdate or ExecForeignDelete.
pub unsafe fn change_one(
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    plan_slot: *mut pg_sys::TupleTableSlot,
) -> Result<Done, Error> {
    // SAFETY: `slot` has the descriptor of `info`, and `plan_slot` has the old row's ctid.
    unsafe {
        let state = ModifyState::of(info)
            .ok_or_else(|| Error::from(Report::internal("a foreign modification was not begun")))?;
        if belongs_elsewhere(state, info, slot)? {
            let was_there = delete_moved_row(state, info, slot, plan_slot)?;
            if was_there {
                state.note_changed(plan_slot)?;
            }
            return Ok(if was_there { Done::MovedOut } else { Done::Row(null_mut()) });
        }
        state.compose(slot, plan_slot)?;
        if state.is_pipelined {
            state.send_pipelined(1)?;
            return Ok(Done::Row(slot));
        }
        let reply = state.execute(1)?;
        let is_there = match &mut state.returning {
            Some(returning) => returning.store(&reply.rows, slot)?,
            None => reply.affected() > 0,
        };
        if is_there {
            state.note_changed(plan_slot)?;
        }
        Ok(match is_there {
            true if has_changed_range(state, info, slot, plan_slot)? => Done::InOtherRange,
            true => Done::Row(slot),
            false if state.may_have_changed => Done::NotFound,
            false => {
                check_lost_row(state, info, state.operation)?;
                Done::Row(null_mut())
            }
        })
    }
}

/// The transition capture for changed rows; null if there is none.
///
/// # Safety
/// `info` is a result relation of this wrapper in a running statement.
pub unsafe fn collected_in(info: *mut pg_sys::ResultRelInfo) -> Result<*mut Transition, Error> {
    // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
    Ok(unsafe { ModifyState::of(info) }.map_or(null_mut(), |state| state.transition))
}
