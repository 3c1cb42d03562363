//! Triggers for rows that are written here for another node fire there, where the client is.

use std::ffi::{CStr, c_char};

use pgrx::pg_sys;

use crate::node::session_kind::is_node_session;
use crate::tables::triggers::{ranges, reports};

/// Disables the triggers that the sending node says it fires itself. If it says nothing, the rows are reported to it. A
/// frame without destructors.
///
/// # Safety
/// `statement` is valid and its executor started.
#[allow(unsafe_code)]
pub unsafe fn disable_triggers(statement: *mut pg_sys::QueryDesc) {
    const DISABLED: c_char = b'D' as c_char;
    // SAFETY: the tag names the struct, which has `mt_nrels` open result relations, each with a copy of its own of the
    // triggers' description.
    unsafe {
        let state = (*statement).planstate;
        if !is_node_session() {
            return;
        }
        reports::begin(statement);
        if state.is_null()
            || (*state.cast::<pg_sys::Node>()).type_ != pg_sys::NodeTag::T_ModifyTableState
        {
            return;
        }
        let state: *mut pg_sys::ModifyTableState = state.cast();
        let result = (*state).resultRelInfo;
        let entry: *mut pg_sys::RangeTblEntry = pg_sys::list_nth(
            (*(*statement).plannedstmt).rtable,
            (*result).ri_RangeTableIndex as i32 - 1,
        )
        .cast();
        let alias = (*entry).alias;
        let fired = match alias.is_null() {
            true => None,
            false => fdw::FiredBySender::said_by(CStr::from_ptr((*alias).aliasname)),
        };
        let Some(fired) = fired else {
            for at in 0..(*state).mt_nrels as usize {
                reports::report_rows_of(result.add(at));
            }
            return;
        };
        let leaf = (*(*state).rootResultRelInfo).ri_RelationDesc;
        if (*(*leaf).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE {
            return pg::callback(|| Ok(ranges::record_target(leaf, fired)?));
        }
        let Some(triggers) = (*result).ri_TrigDesc.as_mut() else { return };
        let all = std::slice::from_raw_parts_mut(triggers.triggers, triggers.numtriggers as usize);
        for trigger in all.iter_mut().filter(|trigger| fired.has(trigger)) {
            trigger.tgenabled = DISABLED;
        }
        // If there are BEFORE triggers, PostgreSQL locks the row for them, as if its key changed: the other node writes
        // all columns.
        let fires_before = |event: u32| {
            let kind = (pg_sys::TRIGGER_TYPE_ROW | pg_sys::TRIGGER_TYPE_BEFORE | event) as i16;
            all.iter().any(|it| it.tgenabled != DISABLED && it.tgtype & kind == kind)
        };
        triggers.trig_update_before_row &= fires_before(pg_sys::TRIGGER_TYPE_UPDATE);
        triggers.trig_delete_before_row &= fires_before(pg_sys::TRIGGER_TYPE_DELETE);
    }
}
