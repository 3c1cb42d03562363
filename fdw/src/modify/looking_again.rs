//! UPDATE and DELETE of a row that somebody else has changed since the statement read it.
//!
//! Rows are read without locks: those that no join or condition leaves over are nobody's
//! affair. A change is sent for the version that was read. If there is another one by now,
//! that is locked and fetched, and the statement's conditions and values are evaluated for
//! it, as READ COMMITTED has it (PostgreSQL does so for its own tables: `EvalPlanQual`).
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::raw;
use pg::{Error, Report, callback};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, CmdType, EState, LockClauseStrength, ModifyTableState, ResultRelInfo, TupleTableSlot,
};

use super::locking::{Locked, RowLocker};
use super::policies::check_updated;
use super::source::Changed;
use super::state::ModifyState;
use crate::deparse::RowLock;
use crate::placement::Placement;
use crate::row_triggers::want_rows_of_leaf;
use crate::session::{self, StatementSnapshot};

/// Whether the rows that an UPDATE or DELETE changes were read without locks: the other side
/// of `scan::plan::row_lock`.
///
/// # Safety
/// `node` is the executor's, or null; `relation` is open.
pub unsafe fn may_have_changed(
    node: *const ModifyTableState,
    placement: Placement,
    relation: pg_sys::Relation,
) -> bool {
    // SAFETY: per the contract; a ModifyTable's plan.
    let moves_rows = |node: &ModifyTableState| unsafe {
        (*node.ps.plan.cast::<pg_sys::ModifyTable>()).partColsUpdated
    };
    // SAFETY: per the contract.
    matches!(placement, Placement::Node(_))
        && unsafe { node.as_ref() }.is_some_and(|node| {
            // SAFETY: a leaf, since it is on a node.
            !moves_rows(node) && !unsafe { want_rows_of_leaf(relation, node.operation) }
        })
}

/// What rows of one relation are looked at again with.
pub struct LookingAgain {
    locker: RowLocker,
    /// Where the statement has read the rows of which it has locked a newer version.
    followed: Changed,
    /// The newest version of the row at hand.
    pub row: *mut TupleTableSlot,
}

/// The statement's new row for the newest version of one that was changed meanwhile, and
/// that version; nulls if it is not to be changed. A plain-old frame.
///
/// # Safety
/// The executor's pointers; `plan_row` is the one at hand, `slot` what a DELETE returns.
pub unsafe fn look_again(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_row: *mut TupleTableSlot,
) -> (*mut TupleTableSlot, *mut TupleTableSlot) {
    const NOTHING: (*mut TupleTableSlot, *mut TupleTableSlot) = (null_mut(), null_mut());
    // SAFETY: per the contract; no destructor in this frame.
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

/// The modification, and the row as it is now; null if it has not been changed by others,
/// but deleted, changed by the statement itself, or kept as it is by a trigger. A change by one of the
/// statement's triggers or functions is an error.
unsafe fn lock_newest(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    plan_row: *mut TupleTableSlot,
) -> Result<(*mut ModifyTableState, *mut TupleTableSlot), Error> {
    // SAFETY: the executor's pointers; guarded.
    unsafe {
        let missing = || Report::internal("a foreign modification was not begun");
        let state = ModifyState::of(info).ok_or_else(missing)?;
        let relation = (*info).ri_RelationDesc;
        if state.looking_again.is_none() {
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
            state.looking_again = Some(LookingAgain { locker, followed: Changed::new(), row });
        }
        let (ctid, place) = (state.ctid_of(plan_row)?, state.place_of(plan_row)?);
        let again = state.looking_again.as_mut().ok_or_else(missing)?;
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
