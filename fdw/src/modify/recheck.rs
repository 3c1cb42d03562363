//! Rechecks a row of an UPDATE or DELETE that another transaction has changed since the statement read it.
//!
//! Rows are read without locks, so that rows which a join or condition filters out block nobody. A change is sent for
//! the version that was read. If there is a newer one by then, it is locked and fetched, and the statement's conditions
//! and values are evaluated for it, as READ COMMITTED requires (`EvalPlanQual`).
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::raw;
use pg::{Error, Report, callback};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, CmdType, EState, LockClauseStrength, ModifyTableState, ResultRelInfo, TupleTableSlot,
};

use super::policies::check_updated;
use super::row_locker::{Locked, RowLocker};
use super::source::Changed;
use super::state::ModifyState;
use crate::deparse::RowLock;
use crate::placement::Placement;
use crate::row_triggers::want_rows_of_leaf;
use crate::session::{self, StatementSnapshot};

/// Whether the rows of an UPDATE or DELETE were read without locks. Must agree with `scan::plan::row_lock`.
///
/// # Safety
/// `node` is the executor's, or null; `relation` is open.
pub unsafe fn may_have_changed(
    node: *const ModifyTableState,
    placement: Placement,
    relation: pg_sys::Relation,
) -> bool {
    // SAFETY: the plan of a ModifyTableState is a ModifyTable.
    let moves_rows = |node: &ModifyTableState| unsafe {
        (*node.ps.plan.cast::<pg_sys::ModifyTable>()).partColsUpdated
    };
    // SAFETY: `node` is null or belongs to the running executor.
    matches!(placement, Placement::Node(_))
        && unsafe { node.as_ref() }.is_some_and(|node| {
            // SAFETY: `relation` is open, and is a leaf because it is on a node.
            !moves_rows(node) && !unsafe { want_rows_of_leaf(relation, node.operation) }
        })
}

/// The state for rechecking the rows of one relation.
pub struct Recheck {
    locker: RowLocker,
    /// The original ctids of the rows of which the statement has locked a newer version.
    followed: Changed,
    /// The newest version of the row at hand.
    pub row: *mut TupleTableSlot,
}

/// Rechecks a concurrently changed row. Returns the recomputed new row and the newest version of the old one, or nulls
/// if the row is not to be changed. A frame without destructors.
///
/// # Safety
/// The arguments are those of ExecForeignUpdate or ExecForeignDelete.
pub unsafe fn recheck_row(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_row: *mut TupleTableSlot,
) -> (*mut TupleTableSlot, *mut TupleTableSlot) {
    const NOTHING: (*mut TupleTableSlot, *mut TupleTableSlot) = (null_mut(), null_mut());
    // SAFETY: `info` belongs to a running UPDATE or DELETE, and `newest` is one of its rows; this frame has no
    // destructors.
    unsafe {
        let (node, newest) = callback(|| lock_newest(estate, info, slot, plan_row));
        if newest.is_null() {
            return NOTHING;
        }
        let index = (*info).ri_RangeTableIndex;
        let state = &raw mut (*node).mt_epqstate;
        let again = raw::EvalPlanQual(state, (*info).ri_RelationDesc, index, newest);
        if again.is_null() || u32::from((*again).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0 {
            return NOTHING;
        }
        match (*node).operation {
            CmdType::CMD_UPDATE => {
                let new = raw::ExecGetUpdateNewTuple(info, again, newest);
                check_updated(estate, info, new, CmdType::CMD_UPDATE);
                (new, newest)
            }
            _ => (slot, newest),
        }
    }
}

/// Locks the newest version of a row, and returns the ModifyTable node and that version. The version is null if the row
/// was not updated concurrently but deleted, changed by the statement itself, or skipped by a trigger. A change by one
/// of the statement's triggers or functions is an error.
unsafe fn lock_newest(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_row: *mut TupleTableSlot,
) -> Result<(*mut ModifyTableState, *mut TupleTableSlot), Error> {
    // SAFETY: `info` belongs to a running UPDATE or DELETE, so its state has a node; `plan_row` is the current row.
    unsafe {
        let missing = || Report::internal("a foreign modification was not begun");
        let state = ModifyState::of(info).ok_or_else(missing)?;
        let relation = (*info).ri_RelationDesc;
        if state.recheck.is_none() {
            let root = (*info).ri_RootResultRelInfo;
            let target = if root.is_null() { info } else { root };
            let keeps_key = (*state.node).operation == CmdType::CMD_UPDATE
                && pg_sys::ExecUpdateLockMode(estate, target)
                    == pg_sys::LockTupleMode::LockTupleNoKeyExclusive;
            let lock = RowLock {
                strength: match keeps_key {
                    true => LockClauseStrength::LCS_FORNOKEYUPDATE,
                    false => LockClauseStrength::LCS_FORUPDATE,
                },
                wait: pg_sys::LockWaitPolicy::LockWaitBlock,
            };
            let row = PgMemoryContexts::For((*estate).es_query_cxt).switch_to(|_| {
                pg_sys::table_slot_create(relation, &raw mut (*estate).es_tupleTable)
            });
            let locker = RowLocker::new(estate, relation, lock)?;
            state.recheck = Some(Recheck { locker, followed: Changed::new(), row });
        }
        let (ctid, place) = (state.ctid_of(plan_row)?, state.place_of(plan_row)?);
        let again = state.recheck.as_mut().ok_or_else(missing)?;
        match again.locker.lock(ctid, again.row)? {
            Locked::Changed => {
                again.followed.insert(place);
                return Ok((state.node, again.row));
            }
            Locked::None
                if !again.followed.contains(&place) && session::has_nested_writes(estate) =>
            {
                state.compose(slot, plan_row)?;
                state.check_gone(&StatementSnapshot::of(estate))?;
            }
            Locked::None | Locked::Unchanged => {}
        }
        Ok((state.node, null_mut()))
    }
}
