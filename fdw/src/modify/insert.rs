//! INSERT: by ModifyTable, by tuple routing, and by COPY.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::attributes::attributes;
use pg::strings::name_of;
use pg::{Error, Report, compat};
use pgrx::pg_sys::OnConflictAction::{ONCONFLICT_NONE, ONCONFLICT_NOTHING, ONCONFLICT_UPDATE};
use pgrx::pg_sys::{self, CmdType};

use super::columns::referenced_columns;
use super::conflict::{self, Conflict};
use super::conflict_resolver::Resolver;
use super::private::ModifyPrivate;
use super::readers::has_readers;
use super::state::{Collector, ModifyState, Shape};
use super::transition::{self, Transition};
use crate::placement::Placement;
use crate::row_triggers;

/// BeginForeignInsert: a row will be routed here, or COPY begins.
///
/// # Safety
/// `node` and `info` are the arguments of BeginForeignInsert.
pub unsafe fn begin(
    node: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> Result<(), Error> {
    // SAFETY: `node` and `info` live as long as the statement. The plan is null for COPY, which is checked before use.
    unsafe {
        // A `pg::routing::Routing` only asks where rows belong.
        if (*node).operation == CmdType::CMD_NOTHING {
            return Ok(());
        }
        let plan: *mut pg_sys::ModifyTable = (*node).ps.plan.cast();
        let estate = (*node).ps.state;
        let is_update = !plan.is_null() && (*plan).operation == CmdType::CMD_UPDATE;
        if is_update && (*info).ri_usesFdwDirectModify {
            return Err(Report::not_supported(
                "cannot move a row to a partition on another node that the same UPDATE changes",
            )
            .detail("The moved row could be found and changed a second time.")
            .hint("Delete the row with RETURNING and insert it: WITH moved AS (DELETE … RETURNING …) INSERT INTO … SELECT … FROM moved.")
            .into());
        }
        // A row that MERGE moves arrives here like one that it inserts.
        if (*node).mt_merge_subcommands & pg_sys::MERGE_UPDATE as i32 != 0
            && !(*node).mt_transition_capture.is_null()
        {
            return Err(Report::not_supported("cannot execute MERGE on partitions of other nodes")
                .detail("The table has triggers with transition tables.")
                .hint("Use UPDATE and INSERT.")
                .into());
        }
        let root = root_of(info);
        let on_conflict = match plan.as_ref() {
            Some(plan) => (plan.onConflictAction, plan.arbiterIndexes.is_null()),
            None => (ONCONFLICT_NONE, true),
        };
        if on_conflict.0 == ONCONFLICT_UPDATE && compat::returns_old(info) {
            return Err(Report::not_supported(
                "cannot return OLD values of rows that an INSERT updates on other nodes",
            )
            .detail("They are known there only, unless the whole statement runs there.")
            .hint(
                "Insert one row at a time, with ON CONFLICT … DO UPDATE that reads no other table.",
            )
            .into());
        }
        let relation = (*info).ri_RelationDesc;
        let wants = |command| row_triggers::want_rows_of(relation, command);
        // Otherwise the owner does both parts at once.
        let is_looked_at = on_conflict.0 != ONCONFLICT_UPDATE
            || wants(CmdType::CMD_INSERT)?
            || wants(CmdType::CMD_UPDATE)?;
        let fires_triggers = match ModifyState::of(info) {
            Some(updating) if is_update => updating.fires_triggers,
            _ => is_looked_at && row_triggers::install(estate, info)?,
        };
        let all = attributes((*relation).rd_att);
        let triggers = (*info).ri_TrigDesc.as_ref();
        let transition = if is_looked_at { transition::of(node) } else { null_mut() };
        let is_upsert = is_looked_at && on_conflict.0 == ONCONFLICT_UPDATE;
        let copied_to = if plan.is_null() { (*node).mt_transition_capture } else { null_mut() };
        let after_row = is_upsert
            || triggers.is_some_and(|t| t.trig_insert_after_row)
            || !transition.is_null()
            || !copied_to.is_null();
        let before_row = triggers.is_some_and(|t| t.trig_insert_before_row);
        let looks = [(*info).ri_returningList, (*info).ri_WithCheckOptions];
        let mut varnos = vec![(*root).ri_RangeTableIndex, (*info).ri_RangeTableIndex];
        if !plan.is_null() && !(*node).resultRelInfo.is_null() {
            varnos.push((*(*node).resultRelInfo).ri_RangeTableIndex);
        }
        varnos.retain(|v| *v != 0);
        let returning =
            referenced_columns(Placement::of((*relation).rd_id)?, &looks, &varnos, &all, after_row);
        let user = compat::user_of_target(estate, info);
        // A trigger for the statement runs before EndForeignInsert. One BEFORE each row runs with
        // the leaf, and may leave rows out.
        let takes_all = row_triggers::allow_buffered_inserts((*root).ri_TrigDesc);
        let is_plain_copy = plan.is_null()
            && !after_row
            && !before_row
            && (*info).ri_WithCheckOptions.is_null()
            && (*node).mt_transition_capture.is_null()
            && takes_all;
        let is_plain = !plan.is_null()
            && takes_all
            && (*info).ri_TrigDesc.is_null()
            && (*info).ri_WithCheckOptions.is_null();
        let is_sole_row = is_plain && inserts_one_row(plan);
        // On a foreign server a trigger may skip rows. With a data-modifying CTE, the executor may end long after the
        // row count was reported.
        let statement = (*estate).es_plannedstmt;
        let is_plain_insert = is_plain
            && !is_sole_row
            && (*plan).operation == CmdType::CMD_INSERT
            && on_conflict.0 == ONCONFLICT_NONE
            && !(*statement).hasReturning
            && !(*statement).hasModifyingCTE;
        let table = || name_of(&(*(*(*root).ri_RelationDesc).rd_rel).relname);
        let is_read = has_readers(estate, (*(*root).ri_RelationDesc).rd_id);
        let buffered_for = ((is_plain_copy || is_plain_insert) && !is_read)
            .then(|| Collector { estate, copied_table: is_plain_copy.then(table) });
        let conflict = match on_conflict {
            (ONCONFLICT_NONE, _) => Conflict::nothing(false),
            (ONCONFLICT_NOTHING, true) => Conflict::nothing(true),
            _ => {
                let there = Placement::of((*relation).rd_id)?;
                conflict::begin(node, info, root, there, inserts_one_row(plan), fires_triggers)?
            }
        };
        let resolver = conflict
            .is_resolved_here
            .then(|| Resolver::create(node, info, root, user, returning.clone(), fires_triggers))
            .transpose()?;
        let state = ModifyState::create(Shape {
            operation: CmdType::CMD_INSERT,
            conflict,
            estate,
            node: null_mut(),
            private: ModifyPrivate {
                targets: all.iter().map(|a| i32::from(a.number)).collect(),
                returning,
                does_nothing_on_conflict: false,
            },
            relation,
            fires_triggers,
            transition,
            user,
            ctid: None,
            context: (*estate).es_query_cxt,
            buffered_for,
        })?;
        if resolver.is_some() {
            (*state).resolver = resolver;
            (*state).batch_size = 1;
        } else if is_sole_row {
            (*state).sole_row_of = estate;
        }
        (*state).copied_to = copied_to;
        if is_update {
            (*state).collected_as = CmdType::CMD_UPDATE;
        }
        match ModifyState::of(info) {
            // The same UPDATE changes rows here.
            Some(updating) if is_update => updating.incoming = state,
            _ => (*info).ri_FdwState = state.cast(),
        }
    }
    Ok(())
}

/// The table that the statement names, which `info` is or is a partition of.
unsafe fn root_of(info: *mut pg_sys::ResultRelInfo) -> *mut pg_sys::ResultRelInfo {
    // SAFETY: `info` is a result relation of the running statement.
    let root = unsafe { (*info).ri_RootResultRelInfo };
    if root.is_null() { info } else { root }
}

/// Whether the plan is `INSERT … VALUES` of one row without anything volatile:
/// what a function has done here besides could still fail.
unsafe fn inserts_one_row(plan: *mut pg_sys::ModifyTable) -> bool {
    // SAFETY: `plan` is null or valid, and an INSERT has a subplan.
    unsafe {
        if plan.is_null() || (*plan).operation != CmdType::CMD_INSERT {
            return false;
        }
        let source = (*plan).plan.lefttree;
        (*source).type_ == pg_sys::NodeTag::T_Result
            && (*source).lefttree.is_null()
            && !pg_sys::contain_volatile_functions((*source).targetlist.cast())
    }
}

/// The outcome of inserting a row.
#[derive(Clone, Copy)]
pub enum Done {
    /// The slot to return to the executor; null if the remote side skipped the row.
    Row(*mut pg_sys::TupleTableSlot),
    /// The row conflicts with an existing one, which [`super::conflict_resolver::resolve`] has to update.
    Conflicting,
}

/// Inserts or buffers one row.
///
/// # Safety
/// `info` and `slot` are the arguments of ExecForeignInsert.
pub unsafe fn insert_one(
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
) -> Result<Done, Error> {
    // SAFETY: `info` is a result relation of this wrapper, and `slot` holds one of its rows.
    unsafe {
        let state = state(info)?;
        if state.buffer.is_some() {
            state.buffer_row(slot)?;
            return Ok(Done::Row(slot));
        }
        state.compose(slot, null_mut())?;
        let reply = state.execute(1)?;
        let is_inserted = match &mut state.returning {
            Some(returning) => returning.store(&reply.rows, slot)?,
            None => reply.affected() > 0,
        };
        if let (false, Some(resolver)) = (is_inserted, &mut state.resolver)
            && resolver.find(&state.slot, info, slot)?
        {
            return Ok(Done::Conflicting);
        }
        Ok(Done::Row(if is_inserted { slot } else { null_mut() }))
    }
}

/// The transition capture for inserted rows, or null, and the command for which they count: an UPDATE inserts the rows
/// that it moves.
///
/// # Safety
/// `info` is a result relation of this wrapper in a running statement.
pub unsafe fn collected_in(
    info: *mut pg_sys::ResultRelInfo,
) -> Result<(*mut Transition, CmdType::Type), Error> {
    // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
    let state = unsafe { state(info)? };
    Ok((state.transition, state.collected_as))
}

/// The transition capture of a COPY; null if it has none.
///
/// # Safety
/// `info` is a result relation of this wrapper in a running statement.
pub unsafe fn copied_to(
    info: *mut pg_sys::ResultRelInfo,
) -> Result<*mut pg_sys::TransitionCaptureState, Error> {
    // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
    Ok(unsafe { state(info)? }.copied_to)
}

/// Inserts several rows and returns how many were inserted. The rows are read back if triggers need them.
///
/// # Safety
/// The arguments are those of ExecForeignBatchInsert; `slots` has `count` entries.
pub unsafe fn batch(
    info: *mut pg_sys::ResultRelInfo,
    slots: *mut *mut pg_sys::TupleTableSlot,
    count: usize,
) -> Result<u64, Error> {
    // SAFETY: `slots` has `count` filled slots of the relation of `info`.
    unsafe {
        let state = state(info)?;
        for i in 0..count {
            state.compose(*slots.add(i), null_mut())?;
        }
        let reply = state.execute(count)?;
        match &mut state.returning {
            Some(returning) => Ok(returning.store_all(&reply.rows, slots)? as u64),
            None => Ok(reply.affected()),
        }
    }
}

/// How many rows the executor may hand over at once.
///
/// # Safety
/// `info` is a result relation of this wrapper in a running statement.
pub unsafe fn batch_size(info: *mut pg_sys::ResultRelInfo) -> usize {
    // SAFETY: `ri_FdwState` of `info` is null or a `ModifyState` that is not borrowed.
    unsafe {
        // AFTER ROW triggers that fire here for a leaf also work with batches.
        let sees_batches = ModifyState::of(info).is_some_and(|state| state.fires_triggers);
        let triggers = (*info).ri_TrigDesc.as_ref();
        let root = root_of(info);
        let per_row = !(*info).ri_projectReturning.is_null()
            || !(*info).ri_WithCheckOptions.is_null()
            || ModifyState::of(info)
                .is_some_and(|state| has_readers(state.estate, (*(*root).ri_RelationDesc).rd_id))
            || crate::cluster_map::map().is_some_and(|map| map.looks_at_inserted_rows())
            || triggers.is_some_and(|t| {
                t.trig_insert_before_row || t.trig_insert_after_row && !sees_batches
            });
        if per_row {
            return 1;
        }
        match ModifyState::of(info) {
            // Collected here, without the executor's copies.
            Some(state)
                if state.returning.is_some() && !sees_batches
                    || state.buffer.is_some()
                    || !state.transition.is_null()
                    || !state.copied_to.is_null() =>
            {
                1
            }
            Some(state) => state.batch_size,
            None => super::state::batch_size((*(*info).ri_RelationDesc).rd_id, 1),
        }
    }
}

unsafe fn state<'a>(info: *mut pg_sys::ResultRelInfo) -> Result<&'a mut ModifyState, Error> {
    let missing = || Report::internal("a foreign insert was not begun");
    // SAFETY: `ri_FdwState` and `incoming` are null or states that live as long as the statement.
    unsafe {
        let state = ModifyState::of(info).ok_or_else(missing)?;
        match state.incoming.as_mut() {
            Some(incoming) => Ok(incoming),
            None => Ok(state),
        }
    }
}
