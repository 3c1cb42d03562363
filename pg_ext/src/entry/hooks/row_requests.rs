//! The requests with which another node moves a row out of a partition, or writes it via the parent.
//!
//! A transaction that waits for a row skips it if it was deleted, and fails with 40001 if it was moved to another
//! partition. SQL has no DELETE that sets this mark. So the executor is given a wrapper's routine for the partition,
//! which deletes as tuple routing does.

use std::ffi::CStr;

use cluster::sharding::{MOVES_ROW, VIA_PARENT};
use pg::Report;
use pg::compat::raw;
use pgrx::pg_sys::{CmdType, EState, ResultRelInfo, TM_Result, TupleTableSlot};
use pgrx::prelude::*;

use super::guarded;
use crate::node::session_kind::is_node_session;
use crate::tables::references::built_in;
use crate::txn::statement_snapshot::is_the_portals;

/// Does what the comments in front of a request ask for. A frame without destructors.
///
/// # Safety
/// `statement` is valid and its executor started.
#[allow(unsafe_code)]
pub unsafe fn follow_comments(statement: *mut pg_sys::QueryDesc) {
    // SAFETY: a started statement has its text and its plan state. The tag names the struct, which has
    // `mt_nrels` result relations. The routine lives as long as they do.
    unsafe {
        if !is_node_session()
            || (*(*statement).planstate).type_ != pg_sys::NodeTag::T_ModifyTableState
            || !is_the_portals(&*statement)
        {
            return;
        }
        let node: *mut pg_sys::ModifyTableState = (*statement).planstate.cast();
        let text = CStr::from_ptr((*statement).sourceText).to_bytes();
        let via_parent = text.strip_prefix(VIA_PARENT.as_bytes());
        if via_parent.is_some() {
            // Only a partition without ranges has PostgreSQL's own actions.
            built_in::disable_actions((*node).resultRelInfo);
        }
        if (*statement).operation != CmdType::CMD_DELETE
            || !via_parent.unwrap_or(text).starts_with(MOVES_ROW.as_bytes())
        {
            return;
        }
        let routine = pg::callback(|| {
            let context = (*(*statement).estate).es_query_cxt;
            Ok(pg_sys::MemoryContextAlloc(context, size_of::<pg_sys::FdwRoutine>()).cast())
        });
        let routine: *mut pg_sys::FdwRoutine = routine;
        routine.write(pg_sys::FdwRoutine {
            type_: pg_sys::NodeTag::T_FdwRoutine,
            ExecForeignDelete: Some(delete),
            ..Default::default()
        });
        for at in 0..(*node).mt_nrels as usize {
            let partition = (*node).resultRelInfo.add(at);
            if (*(*(*partition).ri_RelationDesc).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION {
                (*partition).ri_FdwRoutine = routine;
                if via_parent.is_some() {
                    built_in::prepare_for_moves(partition);
                } else if let Some(triggers) = (*partition).ri_TrigDesc.as_mut() {
                    // To foreign keys the row is deleted, so `delete` has nothing to queue.
                    triggers.trig_update_after_row = false;
                }
            }
        }
    }
}

/// Deletes the row that `plan_row` identifies; null if it is gone already. A frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn delete(
    estate: *mut EState,
    partition: *mut ResultRelInfo,
    returned: *mut TupleTableSlot,
    plan_row: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    const WAITS: bool = true;
    const CHANGES_PARTITION: bool = true;
    // SAFETY: the executor calls this for a plain table, which has an access method with `tuple_delete`,
    // and only after it has found the junk column with the ctid to be there and not null.
    unsafe {
        let column = (*partition).ri_RowIdAttNo;
        if (*plan_row).tts_nvalid < column {
            raw::slot_getsomeattrs_int(plan_row, i32::from(column));
        }
        let ctid = (*(*plan_row).tts_values.add(column as usize - 1)).cast_mut_ptr();
        let relation = (*partition).ri_RelationDesc;
        let tuple_delete = (*(*relation).rd_tableam).tuple_delete.unwrap_unchecked();
        let mut failure = pg_sys::TM_FailureData::default();
        let result = tuple_delete(
            relation,
            ctid,
            (*estate).es_output_cid,
            (*estate).es_snapshot,
            (*estate).es_crosscheck_snapshot,
            WAITS,
            &raw mut failure,
            CHANGES_PARTITION,
        );
        match result {
            TM_Result::TM_Ok => {
                guarded(|| built_in::check_moved_row(estate, partition, *ctid));
                returned
            }
            TM_Result::TM_SelfModified if failure.cmax == (*estate).es_output_cid => {
                std::ptr::null_mut()
            }
            _ => pg::callback(|| Err(not_deleted(result))),
        }
    }
}

/// The sender has locked the row, so only a trigger of its own transaction should have changed it.
fn not_deleted(result: TM_Result::Type) -> pg::Error {
    if result == TM_Result::TM_SelfModified {
        return fdw::modified_by_trigger(CmdType::CMD_DELETE);
    }
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access due to concurrent update",
    )
    .into()
}
