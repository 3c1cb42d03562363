//! The AFTER ROW triggers of a table that is written via the parent.
//!
//! PostgreSQL's queue keeps the rows themselves only for a foreign table. So the events are queued for a relation that
//! looks like one and has the OID of the table's row type, and the table replaces it when a trigger is called.
#![allow(unsafe_code)]

use std::mem::{replace, take};
use std::ptr::null_mut;

use fdw::FiredBySender;
use pg::executor;
use pg::lists::cells;
use pg::memory::ContextGuard;
use pg::routing::Routing;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, Datum, EState, FmgrInfo, Relation, ResultRelInfo, TriggerData, TupleTableSlot,
};

use crate::tables::triggers::deferred::{self, Change};

/// Queues the triggers of one part of a statement.
pub struct AfterTriggers {
    estate: *mut EState,
    info: *mut ResultRelInfo,
}

impl AfterTriggers {
    /// Takes the AFTER ROW triggers away from the executor; `None` if there are none. They will fire when the statement
    /// that `outermost` runs ends.
    ///
    /// # Safety
    /// `target` is a parent that `estate` writes. `outermost` is `estate` or a statement around it.
    pub unsafe fn take_from(
        estate: *mut EState,
        target: *mut ResultRelInfo,
        outermost: *mut EState,
    ) -> Option<AfterTriggers> {
        // SAFETY: each result relation has its own copy of the triggers.
        unsafe {
            let own = (*target).ri_TrigDesc.as_mut()?;
            let flags = [
                &mut own.trig_insert_after_row,
                &mut own.trig_update_after_row,
                &mut own.trig_delete_after_row,
            ];
            if !flags.map(take).contains(&true) {
                return None;
            }
            prepare_calls(outermost, (*target).ri_RelationDesc);
            let info = as_foreign(estate, (*target).ri_RelationDesc, (*target).ri_RangeTableIndex);
            for trigger in executor::triggers_of(info) {
                // The queue keeps the rows only until the statement ends, when `call` defers the trigger.
                (trigger.tgdeferrable, trigger.tginitdeferred) = (false, false);
                if !FiredBySender::ALL.has(trigger) {
                    executor::disable(trigger);
                }
            }
            Some(AfterTriggers { estate, info })
        }
    }

    /// Queues the triggers for a change. `old` is null for an insertion, and `new` for a deletion.
    ///
    /// # Safety
    /// The statement is running, and the slots hold rows of the table.
    pub unsafe fn queue(&self, old: *mut TupleTableSlot, new: *mut TupleTableSlot) {
        let (estate, info, no_capture) = (self.estate, self.info, null_mut());
        let (no_partition, no_ctid, no_indexes) = (null_mut(), null_mut(), null_mut());
        // SAFETY: the old row is given as a tuple, so PostgreSQL does not fetch it.
        unsafe {
            if old.is_null() {
                return pg_sys::ExecARInsertTriggers(estate, info, new, no_indexes, no_capture);
            }
            let old = pg_sys::ExecFetchSlotHeapTuple(old, false, null_mut());
            match new.is_null() {
                true => pg_sys::ExecARDeleteTriggers(estate, info, no_ctid, old, no_capture, false),
                false => pg_sys::ExecARUpdateTriggers(
                    estate,
                    info,
                    no_partition,
                    no_partition,
                    no_ctid,
                    old,
                    new,
                    no_indexes,
                    no_capture,
                    false,
                ),
            }
        }
    }
}

/// A result relation with the table's triggers that looks like a foreign table.
///
/// SAFETY: `table` is open, and the current memory context lives, as long as the result is used.
unsafe fn as_foreign(
    estate: *mut EState,
    table: Relation,
    entry: pg_sys::Index,
) -> *mut ResultRelInfo {
    // SAFETY: a detached relation has its own row of pg_class.
    unsafe {
        let info = executor::result_relation(estate, table, entry);
        let mut relation = executor::detached_relation(info);
        relation.rd_id = (*relation.rd_rel).reltype;
        (*relation.rd_rel).relkind = pg_sys::RELKIND_FOREIGN_TABLE as std::ffi::c_char;
        (*info).ri_RelationDesc =
            PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(relation);
        info
    }
}

/// What [`call`] finds in `fn_extra`.
struct Callee {
    function: FmgrInfo,
    table: Relation,
    routing: Routing,
}

/// Gives the statement that fires the events the relation that they name, unless it has it.
///
/// SAFETY: `estate` is running, and `table` is open.
unsafe fn prepare_calls(estate: *mut EState, table: Relation) {
    // SAFETY: the executor searches the relations of tuple routing for those of events, and does not close them. It
    // looks up only those trigger functions that have no OID yet.
    unsafe {
        let known = &raw mut (*estate).es_tuple_routing_result_relations;
        if cells::<ResultRelInfo>(*known)
            .any(|it| (*(*it).ri_RelationDesc).rd_id == (*(*table).rd_rel).reltype)
        {
            return;
        }
        let _context = ContextGuard::enter((*estate).es_query_cxt);
        // This keeps the table of an action open after the action has ended.
        pg_sys::ExecGetTriggerResultRel(estate, (*table).rd_id, null_mut());
        let (info, routing) = (as_foreign(estate, table, 0), Routing::until_end(estate, table));
        for (at, trigger) in executor::triggers_of(info).iter().enumerate() {
            let mut function = FmgrInfo::default();
            pg_sys::fmgr_info(trigger.tgfoid, &raw mut function);
            let callee = PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(Callee {
                function,
                table,
                routing,
            });
            *(*info).ri_TrigFunctions.add(at) =
                FmgrInfo { fn_addr: Some(call), fn_extra: callee.cast(), ..function };
        }
        *known = pg_sys::lappend(*known, info.cast());
    }
}

/// Calls or defers a trigger, for the table itself. A frame without destructors.
unsafe extern "C-unwind" fn call(info: pg_sys::FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls this as an AFTER ROW trigger, through an entry that `prepare_calls` has made.
    unsafe {
        let callee: *mut Callee = (*(*info).flinfo).fn_extra.cast();
        let data: *mut TriggerData = (*info).context.cast();
        let TriggerData { tg_event: event, tg_trigtuple: row, tg_newtuple: new, .. } = *data;
        (*data).tg_relation = (*callee).table;
        for (tuple, slot) in [(row, (*data).tg_trigslot), (new, (*data).tg_newslot)] {
            if !tuple.is_null() {
                (*tuple).t_tableOid = pg::callback(|| Ok((*callee).routing.oid_of_partition(slot)));
            }
        }
        if (*(*data).tg_trigger).tgdeferrable {
            deferred::defer((*callee).table, (*data).tg_trigger, Change { event, row, new });
            return Datum::null();
        }
        let wrapper = replace(&mut (*info).flinfo, &raw mut (*callee).function);
        let result = (*callee).function.fn_addr.map_or(Datum::null(), |function| function(info));
        (*info).flinfo = wrapper;
        result
    }
}
