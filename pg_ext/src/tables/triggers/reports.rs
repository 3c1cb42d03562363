//! Reports rows that this node changes by itself to the coordinator. Row triggers that reach beyond their row fire
//! there, where the client is, instead of here. A change that is reported to BEFORE triggers is not made here, but by
//! the coordinator afterwards.
//!
//! Rows are reported during a writing statement that the coordinator has sent, and during the function that changes the
//! copies of replicated tables and, with them, referencing rows.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::c_char;
use std::ptr::null_mut;

use fdw::FiredBySender;
use pg::Report;
use pg::compat::{self, raw};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid, TriggerData};

use super::{actions, ranges};
use crate::txn::statement_snapshot::is_the_portals;

thread_local! {
    /// The partitions of which changes are reported, and to which triggers; `None` while none are.
    static REPORTED: RefCell<Option<Vec<(Oid, FiredBySender)>>> = const { RefCell::new(None) };
}

/// Decides whether a statement that has started in a node session reports rows. Raises nothing.
///
/// # Safety
/// `statement` is valid.
pub unsafe fn begin(statement: *const pg_sys::QueryDesc) {
    // SAFETY: `statement` belongs to the executor and outlives this call.
    let statement = unsafe { &*statement };
    if is_the_portals(statement) {
        ranges::forget();
        REPORTED.set((statement.operation != pg_sys::CmdType::CMD_SELECT).then(Vec::new));
    }
}

/// Begins reporting for a function that the coordinator has called to change rows.
pub fn begin_in_function() {
    REPORTED.set(Some(Vec::new()));
}

/// Has the rows that a started statement changes in a table reported, if triggers are to hear of them. Raises nothing
/// but what lookups of functions do.
///
/// # Safety
/// The executor's result relation.
pub unsafe fn report_rows_of(info: *mut pg_sys::ResultRelInfo) {
    // SAFETY: the relation of a result relation is open.
    unsafe {
        let relation = (*info).ri_RelationDesc;
        if !(*(*relation).rd_rel).relispartition || REPORTED.with_borrow(Option::is_none) {
            return;
        }
        let Some(fired) = fdw::report_rows(info) else { return };
        REPORTED.with_borrow_mut(|reported| {
            // The action of a foreign key is a statement of its own for each row.
            if let Some(reported) = reported
                && !reported.iter().any(|(known, _)| *known == (*relation).rd_id)
            {
                reported.push(((*relation).rd_id, fired));
            }
        });
    }
}

/// Whether this trigger stands for a report. Raises nothing.
///
/// # Safety
/// `data` belongs to a running call of a trigger.
pub unsafe fn is_report(data: &TriggerData) -> bool {
    // SAFETY: the data of a trigger's call has a trigger and an open relation.
    unsafe {
        let relation = (*data.tg_relation).rd_id;
        data.tg_event & pg_sys::TRIGGER_EVENT_ROW != 0
            && REPORTED.with_borrow(|reported| {
                let mut all = reported.iter().flatten();
                all.any(|(known, fired)| *known == relation && fired.has(&*data.tg_trigger))
            })
    }
}

/// Reports the row to the other node.
///
/// # Safety
/// `data` belongs to a running call of a trigger, for which [`is_report`] is true.
pub unsafe fn send(data: &TriggerData) -> Result<(), pg::Error> {
    const KIND: c_char = fdw::CHANGED_ROW as c_char;
    // SAFETY: `data` is valid, and `pq_beginmessage` initializes the buffer. The message goes out with the answer.
    unsafe {
        if !compat::has_begun_block() {
            let message = "triggers of changed rows fire on another node, in the same transaction";
            return Err(
                Report::new(PgSqlErrorCode::ERRCODE_NO_ACTIVE_SQL_TRANSACTION, message).into()
            );
        }
        // What a statement does by itself calls its triggers from outside of any other.
        let is_action = raw::pg_trigger_depth(null_mut()).value() > 1;
        if is_action {
            actions::check_row(data)?;
        }
        let report = fdw::report(data, is_action)?;
        let mut message = std::mem::zeroed::<pg_sys::StringInfoData>();
        pg_sys::pq_beginmessage(&raw mut message, KIND);
        pg_sys::pq_sendbytes(&raw mut message, report.as_ptr().cast(), report.len() as i32);
        pg_sys::pq_endmessage(&raw mut message);
    }
    Ok(())
}
