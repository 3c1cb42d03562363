//! Trigger functions see the user's table.
//!
//! A row trigger of a sharded table fires at a partition, whose name and OID mean nothing to the function's author.
//! PostgreSQL's hook around function calls puts ours between the two: there the partition's parent takes its place in
//! the trigger data.
//!
//! All functions here are frames without destructors: what the function raises jumps over them.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;

use pg::compat::raw;
use pg::{Report, functions, transition};
use pgrx::pg_sys::{self, Datum, FmgrHookEventType, FmgrInfo, FunctionCallInfo, Oid, TriggerData};

use super::guarded;
use crate::catalog::registry;
use crate::ddl;
use crate::node::session_kind::is_node_session;
use crate::rpc::forwarded_settings::use_clients_styles;
use crate::tables::triggers::actions::parent_of;
use crate::tables::triggers::deferred::{self, Change};
use crate::tables::triggers::{ranges, reports};

type Function = unsafe extern "C-unwind" fn(FunctionCallInfo) -> Datum;

/// The result of a trigger function that returns NULL.
const NO_ROW: Datum = Datum::null();

static mut PREVIOUS_CHOICE: pg_sys::needs_fmgr_hook_type = None;
static mut PREVIOUS: pg_sys::fmgr_hook_type = None;

thread_local! {
    /// The original entry point of each trigger function.
    static HANDLERS: RefCell<HashMap<Oid, Function>> = RefCell::default();
}

/// Sets the hooks. Called while the library is preloaded.
pub fn init() {
    // SAFETY: set while the postmaster loads libraries, before any backend exists.
    unsafe {
        PREVIOUS_CHOICE = pg_sys::needs_fmgr_hook;
        pg_sys::needs_fmgr_hook = Some(is_to_be_watched);
        PREVIOUS = pg_sys::fmgr_hook;
        pg_sys::fmgr_hook = Some(around);
    }
}

/// SAFETY: called by the function manager, in a transaction.
unsafe extern "C-unwind" fn is_to_be_watched(function: Oid) -> bool {
    // SAFETY: the function manager calls this hook in a transaction, for a function that exists.
    unsafe {
        PREVIOUS_CHOICE.is_some_and(|previous| previous(function))
            || raw::get_func_rettype(function) == pg_sys::TRIGGEROID
    }
}

/// SAFETY: called by the function manager around each call of a function that it watches.
unsafe extern "C-unwind" fn around(
    event: FmgrHookEventType::Type,
    function: *mut FmgrInfo,
    argument: *mut Datum,
) {
    // SAFETY: `function` is the function manager's FmgrInfo, whose address is read by the call that follows.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(event, function, argument);
        }
        let ours: Function = call;
        if event != FmgrHookEventType::FHET_START
            || raw::get_func_rettype((*function).fn_oid) != pg_sys::TRIGGEROID
        {
            return;
        }
        if let Some(handler) = (*function).fn_addr
            && !std::ptr::fn_addr_eq(handler, ours)
        {
            HANDLERS.with_borrow_mut(|handlers| handlers.insert((*function).fn_oid, handler));
            (*function).fn_addr = Some(ours);
        }
    }
}

/// Runs a trigger function, which finds the table in the place of its partition.
///
/// SAFETY: called by the function manager.
unsafe extern "C-unwind" fn call(info: FunctionCallInfo) -> Datum {
    // SAFETY: the function manager passes a valid call. The parent is kept open by its reference; its columns do not
    // change while the partition is locked.
    unsafe {
        let function = (*(*info).flinfo).fn_oid;
        let handler = HANDLERS.with_borrow(|handlers| handlers.get(&function).copied());
        // `around` records the handler before it replaces the address.
        let Some(handler) = handler else { return Datum::from(0usize) };
        let context = (*info).context;
        if context.is_null() || (*context).type_ != pg_sys::NodeTag::T_TriggerData {
            return handler(info);
        }
        let data: *mut TriggerData = context.cast();
        let partition = (*data).tg_relation;
        if (*data).tg_event == pg_sys::TRIGGER_EVENT_TRUNCATE | pg_sys::TRIGGER_EVENT_AFTER {
            pg::callback(|| match functions::own_function(c"keep_unique", &[]) == Some(function) {
                true => Ok(()),
                false => Ok(ddl::before_truncate_trigger()?),
            });
        }
        if deferred::is_due(&*data) {
            return call_deferred(info, data, handler);
        }
        if may_lack_generated_values(&*data) {
            let captured = (*data).tg_newtable;
            let complete = pg::callback(|| Ok(transition::with_generated(partition, captured)));
            (*data).tg_newtable = complete;
            let result = handler(info);
            (*data).tg_newtable = captured;
            guarded(|| pg_sys::tuplestore_end(complete));
            return result;
        }
        let Some(parent) = parent_of(partition) else { return handler(info) };
        if let Some(row) = ranges::row_if_skipped(&*data) {
            return row.into();
        }
        if reports::is_report(&*data) {
            pg::callback(|| reports::send(&*data));
            return NO_ROW;
        }
        let table = raw::RelationIdGetRelation(parent);
        if table.is_null() {
            return handler(info);
        }
        let mut seen = *data;
        seen.tg_relation = table;
        let to_table = raw::convert_tuples_by_name((*partition).rd_att, (*table).rd_att);
        if !to_table.is_null() {
            for row in [&mut seen.tg_trigtuple, &mut seen.tg_newtuple] {
                if !row.is_null() {
                    *row = raw::execute_attr_map_tuple(*row, to_table);
                }
            }
        }
        let place = seen.tg_event & (pg_sys::TRIGGER_EVENT_TIMINGMASK | pg_sys::TRIGGER_EVENT_ROW);
        if place == pg_sys::TRIGGER_EVENT_AFTER | pg_sys::TRIGGER_EVENT_ROW {
            // A stored row names its partition, as in PostgreSQL. One that was converted or fetched has lost that.
            for row in [seen.tg_trigtuple, seen.tg_newtuple] {
                if !row.is_null() {
                    (*row).t_tableOid = (*partition).rd_id;
                }
            }
        }
        let trigger = deferred::deferrable(table, (*(*data).tg_trigger).tgoid);
        if !trigger.is_null() {
            let (event, row, new) = (seen.tg_event, seen.tg_trigtuple, seen.tg_newtuple);
            deferred::defer(table, trigger, Change { event, row, new });
            raw::RelationClose(table);
            return NO_ROW;
        }
        (*info).context = (&raw mut seen).cast();
        let styles =
            if is_node_session() { pg::callback(|| Ok(use_clients_styles()?)) } else { None };
        let result = handler(info);
        if let Some(level) = styles {
            guarded(|| pg_sys::AtEOXact_GUC(true, level));
        }
        (*info).context = context;
        let row: pg_sys::HeapTuple = result.cast_mut_ptr();
        let result = if to_table.is_null() || (*info).isnull || row.is_null() {
            result
        } else if row == seen.tg_trigtuple {
            (*data).tg_trigtuple.into()
        } else if row == seen.tg_newtuple {
            (*data).tg_newtuple.into()
        } else {
            let back = raw::convert_tuples_by_name((*table).rd_att, (*partition).rd_att);
            // Rows from before a column was added are filled up on their way to the table only.
            match back.is_null() {
                true => result,
                false => raw::execute_attr_map_tuple(row, back).into(),
            }
        };
        raw::RelationClose(table);
        result
    }
}

/// Whether the trigger reads the rows that were inserted into a sharded table with stored generated columns.
///
/// SAFETY: `data` belongs to the running trigger call.
unsafe fn may_lack_generated_values(data: &TriggerData) -> bool {
    // SAFETY: the trigger's table is open, and this frame has no destructors.
    unsafe {
        !data.tg_newtable.is_null()
            && data.tg_event == pg_sys::TRIGGER_EVENT_INSERT | pg_sys::TRIGGER_EVENT_AFTER
            && transition::has_stored_generated(data.tg_relation)
            && pg::callback(|| Ok(registry()?.table_of((*data.tg_relation).rd_id).is_some()))
    }
}

/// Runs a deferred trigger for the row that was saved for it.
///
/// SAFETY: `info` is a trigger call, `data` its context, and `handler` the function's entry point.
unsafe fn call_deferred(
    info: FunctionCallInfo,
    data: *mut TriggerData,
    handler: Function,
) -> Datum {
    // SAFETY: `info` and `data` belong to the running trigger call, and this frame has no destructors.
    unsafe {
        let (change, is_over) = pg::callback(|| {
            let missing = || Report::internal("a trigger was put off for a row that is not known");
            Ok(deferred::take((*(*data).tg_trigger).tgoid).ok_or_else(missing)?)
        });
        let mut seen = *data;
        seen.tg_event = change.event;
        seen.tg_trigtuple = change.row;
        seen.tg_newtuple = change.new;
        let context = (*info).context;
        (*info).context = (&raw mut seen).cast();
        handler(info);
        (*info).context = context;
        if is_over {
            deferred::free(change);
        }
        // The result of an AFTER trigger is ignored.
        NO_ROW
    }
}
