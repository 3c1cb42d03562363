//! Result relations, triggers and rows of a running statement.
#![allow(unsafe_code)]

use std::mem::replace;
use std::ptr::null_mut;

use pgrx::PgMemoryContexts;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{
    self, EState, ItemPointerData, PlanState, Relation, RelationData, ResultRelInfo, Trigger,
    TupleTableSlot,
};

use crate::compat::raw;
use crate::nodes::make_node;

/// Stands among the writing WITH queries, which the executor runs to their end before it fires AFTER triggers.
#[repr(C)]
struct LastPart<T> {
    /// The node comes first, so that a pointer to it is one to the whole.
    node: PlanState,
    value: T,
    run: unsafe fn(&T, *mut EState),
}

/// Has `run` called when all parts of a statement have ended, after the functions that were given earlier. It must be a
/// frame without destructors. `value` is dropped with the statement's memory.
///
/// # Safety
/// `estate` has been started, and has not finished.
pub unsafe fn run_before_triggers<T>(
    estate: *mut EState,
    value: T,
    run: unsafe fn(&T, *mut EState),
) {
    unsafe extern "C-unwind" fn call<T>(node: *mut PlanState) -> *mut TupleTableSlot {
        // SAFETY: only a `LastPart<T>` has this function, and its statement is still running.
        unsafe {
            let part = &*node.cast::<LastPart<T>>();
            (part.run)(&part.value, part.node.state);
        }
        null_mut()
    }
    let node = PlanState { state: estate, ExecProcNode: Some(call::<T>), ..Default::default() };
    // SAFETY: the part lives in the statement's memory, and the executor does nothing with it but call its function.
    unsafe {
        PgMemoryContexts::For((*estate).es_query_cxt).switch_to(|home| {
            let part = home.leak_and_drop_on_delete(LastPart { node, value, run });
            (*estate).es_auxmodifytables =
                pg_sys::lappend((*estate).es_auxmodifytables, part.cast());
        });
    }
}

/// Whether a statement's AFTER triggers fire with those of the statement around it, as for a foreign key's action.
///
/// # Safety
/// `estate` has been started.
pub unsafe fn leaves_triggers_to_caller(estate: *const EState) -> bool {
    // SAFETY: a started executor has its flags.
    unsafe { (*estate).es_top_eflags & pg_sys::EXEC_FLAG_SKIP_TRIGGERS as i32 != 0 }
}

/// The relation of a range table entry, if the executor has opened it.
///
/// # Safety
/// `entry` is an index of the range table of `estate`.
pub unsafe fn opened_relation(estate: *const EState, entry: pg_sys::Index) -> Option<Relation> {
    // SAFETY: the array has an element for each entry.
    Some(unsafe { *(*estate).es_relations.add(entry as usize - 1) }).filter(|it| !it.is_null())
}

/// A new result relation in the current memory context, of which the executor does not know.
///
/// # Safety
/// `relation` is open, and `entry` is 0 or its index in the range table of `estate`.
pub unsafe fn result_relation(
    estate: *const EState,
    relation: Relation,
    entry: pg_sys::Index,
) -> *mut ResultRelInfo {
    // SAFETY: the tag is that of the type.
    unsafe {
        let info = make_node(pg_sys::NodeTag::T_ResultRelInfo);
        pg_sys::InitResultRelInfo(info, relation, entry, null_mut(), (*estate).es_instrument);
        info
    }
}

/// A description of a result relation without indexes or storage, which the caller may change. A plain copy would keep
/// pointers that an invalidation of the relation cache frees.
///
/// # Safety
/// `info` is open, and the current memory context lives as long as the result is used.
pub unsafe fn detached_relation(info: *const ResultRelInfo) -> RelationData {
    // SAFETY: the row of pg_class and the columns are copied, and the triggers are those of `info`.
    unsafe {
        let relation = &*(*info).ri_RelationDesc;
        let class = pg_sys::FormData_pg_class { relhasindex: false, ..*relation.rd_rel };
        RelationData {
            rd_id: relation.rd_id,
            rd_rel: PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(class),
            rd_att: pg_sys::CreateTupleDescCopyConstr(relation.rd_att),
            rd_lockInfo: relation.rd_lockInfo,
            rd_refcnt: 1,
            rd_isvalid: true,
            trigdesc: (*info).ri_TrigDesc,
            ..Default::default()
        }
    }
}

/// Keeps a ModifyTable node from routing inserted rows to partitions.
///
/// # Safety
/// `node` has been initialised and has not run. Its query context is current.
pub unsafe fn end_tuple_routing(node: *mut pg_sys::ModifyTableState) {
    // SAFETY: the node's end would clean up the routing and its slot, which the executor's end now does for the slot.
    unsafe {
        let routing = replace(&mut (*node).mt_partition_tuple_routing, null_mut());
        if !routing.is_null() {
            pg_guard_ffi_boundary(|| raw::ExecCleanupTupleRouting(node, routing));
        }
        let (estate, slot) = ((*node).ps.state, (*node).mt_root_tuple_slot);
        if !slot.is_null() {
            (*estate).es_tupleTable = pg_sys::lappend((*estate).es_tupleTable, slot.cast());
        }
    }
}

/// A result relation's own copy of its triggers. Raises nothing.
///
/// # Safety
/// `info` outlives the result, and nothing else uses its triggers meanwhile.
pub unsafe fn triggers_of<'a>(info: *mut ResultRelInfo) -> &'a mut [Trigger] {
    // SAFETY: the description is null or has `numtriggers` entries.
    unsafe {
        match (*info).ri_TrigDesc.as_ref() {
            Some(all) => std::slice::from_raw_parts_mut(all.triggers, all.numtriggers as usize),
            None => &mut [],
        }
    }
}

/// Keeps further events of a trigger from being queued.
pub fn disable(trigger: &mut Trigger) {
    trigger.tgenabled = pg_sys::TRIGGER_DISABLED as std::ffi::c_char;
}

/// Queues the AFTER UPDATE triggers of a stored row. `indexes` are the deferrable ones that have to be rechecked.
///
/// # Safety
/// `info` is a plain table that `estate` writes, `old` is a row of it, and `new` holds one with its ctid.
pub unsafe fn queue_update_triggers(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    mut old: ItemPointerData,
    new: *mut TupleTableSlot,
    indexes: *mut pg_sys::List,
) {
    let (none, old) = (null_mut(), &raw mut old);
    // SAFETY: PostgreSQL fetches the old row by its ctid.
    unsafe {
        pg_sys::ExecARUpdateTriggers(
            estate,
            info,
            none,
            none,
            old,
            null_mut(),
            new,
            indexes,
            null_mut(),
            false,
        )
    }
}

/// Reads the row at `ctid`, visible or not. False if there is none.
///
/// # Safety
/// `relation` is an open plain table, and `row` a slot for it.
pub unsafe fn fetch_row(
    relation: Relation,
    mut ctid: ItemPointerData,
    row: *mut TupleTableSlot,
) -> bool {
    let (ctid, any) = (&raw mut ctid, &raw mut pg_sys::SnapshotAnyData);
    // SAFETY: a plain table has an access method.
    unsafe {
        let fetch = (*(*relation).rd_tableam).tuple_fetch_row_version;
        pg_guard_ffi_boundary(|| fetch.is_some_and(|fetch| fetch(relation, ctid, any, row)))
    }
}

/// Copies a row with its ctid and its table.
///
/// # Safety
/// `from` is filled, and `to` is another slot with the same columns.
pub unsafe fn copy_row(from: *mut TupleTableSlot, to: *mut TupleTableSlot) {
    // SAFETY: the copy belongs to `to`.
    unsafe {
        pg_sys::ExecCopySlot(to, from);
        ((*to).tts_tid, (*to).tts_tableOid) = ((*from).tts_tid, (*from).tts_tableOid);
    }
}
