//! The table access method that a parent has while a statement writes it.
//!
//! The executor handles one row of its subplan at a time, so the functions work on that row and ignore the ctid that
//! they are given. They are frames without destructors.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::mem::{offset_of, replace};
use std::ptr::null_mut;

use pg::compat::{UpdateIndexes, raw};
use pg::lists::list_of;
use pg::memory::ContextGuard;
use pg::{Error, executor, plans};
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{
    self, CommandId, ItemPointer, LockTupleMode, LockWaitPolicy, ModifyTableState, PlanState,
    Relation, RelationData, Snapshot, TM_FailureData, TM_Result, TupleTableSlot,
};

use super::arbiter::{self, Arbiter};
use super::target::{Target, conflict_action};

/// What replaces parts of the ModifyTable node while that runs.
#[repr(C)]
struct StandIn {
    /// The parent with the access method. It comes first, so that a pointer to it is one to the whole.
    relation: RelationData,
    methods: pg_sys::TableAmRoutine,
    /// The node that passes on the rows of `subplan`.
    source: PlanState,
    subplan: *mut PlanState,
    /// The ModifyTable node's own function.
    modify: pg_sys::ExecProcNodeMtd,
    target: Target,
    /// The index for ON CONFLICT, and its predicate.
    arbiter: Option<Arbiter>,
    has_conflict: pg_sys::ExprState,
}

/// Has a ModifyTable node store its rows through `target`, and returns where that lives from now on.
///
/// # Safety
/// `node` has been initialised with the parent as its only result relation. Its query context is current.
pub unsafe fn install(node: *mut ModifyTableState, target: Target) -> *mut Target {
    // SAFETY: the stand-in lives as long as the node, and `ri_FdwState` is unused for a table that is not foreign.
    unsafe {
        let (info, subplan) = ((*node).resultRelInfo, (*node).ps.lefttree);
        executor::end_tuple_routing(node);
        (*node).mt_resultOidAttno = 0;
        if (*node).operation == pg_sys::CmdType::CMD_INSERT {
            project_without_junk(node);
        }
        let stand_in = PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(StandIn {
            relation: executor::detached_relation(info),
            methods: pg_sys::TableAmRoutine {
                slot_callbacks: Some(slot_callbacks),
                tuple_fetch_row_version: Some(fetch),
                tuple_lock: Some(lock),
                tuple_insert: Some(insert),
                tuple_update: Some(update),
                tuple_delete: Some(delete),
                ..arbiter::table_methods()
            },
            source: PlanState { ExecProcNode: Some(next_row), chgParam: null_mut(), ..*subplan },
            subplan,
            modify: (*node).ps.ExecProcNodeReal.replace(run),
            target,
            arbiter: None,
            has_conflict: pg_sys::ExprState {
                evalfunc: Some(has_conflict),
                flags: pg_sys::EEO_FLAG_IS_QUAL as u8,
                ..Default::default()
            },
        });
        if conflict_action(node) != pg_sys::OnConflictAction::ONCONFLICT_NONE {
            (*stand_in).arbiter = Some(Arbiter::new(&raw mut (*stand_in).has_conflict));
        }
        if let Some(update) = (*info).ri_onConflict.as_mut() {
            // The slots of a partitioned table have no system columns.
            let table = (*info).ri_RelationDesc;
            let slot = |()| {
                pg_sys::ExecInitExtraTupleSlot(
                    (*node).ps.state,
                    (*table).rd_att,
                    slot_callbacks(table),
                )
            };
            [update.oc_Existing, update.oc_ProjSlot] = [(); 2].map(slot);
            (*update.oc_ProjInfo).pi_state.resultslot = update.oc_ProjSlot;
        }
        (*stand_in).relation.rd_tableam = &raw const (*stand_in).methods;
        (*info).ri_FdwState = stand_in.cast();
        &raw mut (*stand_in).target
    }
}

/// Leaves the mark out of the rows of an INSERT. PostgreSQL's own projection would evaluate the subplan's expressions
/// again, without the rows that they read.
///
/// SAFETY: `node` is an INSERT that has not run, and its query context is current.
unsafe fn project_without_junk(node: *mut ModifyTableState) {
    // SAFETY: the other columns of the subplan are those of the table.
    unsafe {
        let (info, estate) = (&mut *(*node).resultRelInfo, (*node).ps.state);
        let columns =
            list_of(plans::outputs_of((*(*node).ps.plan).lefttree).filter(|it| !(**it).resjunk));
        let kind = slot_callbacks(info.ri_RelationDesc);
        let row = pg_sys::ExecInitExtraTupleSlot(estate, (*info.ri_RelationDesc).rd_att, kind);
        let context = pg_sys::CreateExprContext(estate);
        info.ri_projectNew =
            pg_sys::ExecBuildProjectionInfo(columns, context, row, node.cast(), null_mut());
        (info.ri_newTupleSlot, info.ri_projectNewInfoValid) = (row, true);
    }
}

/// Runs the ModifyTable node. EXPLAIN, AFTER triggers and the executor's end find the node as PostgreSQL has made it.
unsafe extern "C-unwind" fn run(node: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: only `install` gives a node this function. After an error nothing uses the node again.
    unsafe {
        let info = (*node.cast::<ModifyTableState>()).resultRelInfo;
        let stand_in: *mut StandIn = (*info).ri_FdwState.cast();
        let table = replace(&mut (*info).ri_RelationDesc, stand_in.cast());
        (*node).lefttree = &raw mut (*stand_in).source;
        if let Some(arbiter) = &mut (*stand_in).arbiter {
            arbiter.attach(&mut *info);
        }
        let row = (*stand_in).modify.map_or(null_mut(), |modify| modify(node));
        (*info).ri_NumIndices = 0;
        ((*info).ri_RelationDesc, (*node).lefttree) = (table, (*stand_in).subplan);
        row
    }
}

unsafe extern "C-unwind" fn next_row(source: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: only the `source` of a stand-in has this function.
    unsafe {
        let stand_in: *mut StandIn = source.byte_sub(offset_of!(StandIn, source)).cast();
        (*stand_in).relation.rd_id = (*stand_in).target.table();
        (*stand_in).arbiter.iter().for_each(|it| it.set_used(true));
        let subplan = (*stand_in).subplan;
        if !(*subplan).chgParam.is_null() {
            raw::ExecReScan(subplan);
        }
        let row = (*subplan).ExecProcNode.map_or(null_mut(), |next| next(subplan));
        if !row.is_null() && u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
            raw::MemoryContextReset((*stand_in).target.row_context);
            with_target(stand_in.cast(), |target| target.begin_row(row));
        }
        row
    }
}

/// The arbiter's predicate: inserts the row, or finds a conflict.
unsafe extern "C-unwind" fn has_conflict(
    predicate: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: only the `has_conflict` of a stand-in has this function, and the scan tuple is the proposed row.
    unsafe {
        let stand_in: *mut StandIn = predicate.byte_sub(offset_of!(StandIn, has_conflict)).cast();
        let is_inserted =
            with_target(stand_in.cast(), |target| target.try_insert((*context).ecxt_scantuple));
        (*stand_in).arbiter.iter().for_each(|it| it.set_used(!is_inserted));
        *is_null = false;
        (!is_inserted).into()
    }
}

/// Calls `work` under the guard, in the memory of the current row.
///
/// SAFETY: `relation` is that of a stand-in, and the caller's frame has no destructors.
unsafe fn with_target<R: Copy>(
    relation: Relation,
    work: impl FnOnce(&mut Target) -> Result<R, Error>,
) -> R {
    // SAFETY: the executor calls the access method for one thing at a time.
    unsafe {
        pg::callback(|| {
            let target = &mut (*relation.cast::<StandIn>()).target;
            let _context = ContextGuard::enter(target.row_context);
            let result = work(target)?;
            // RETURNING takes `tableoid` from the relation.
            if let Some(partition) = target.returned_partition.take() {
                (*relation).rd_id = partition;
            }
            Ok(result)
        })
    }
}

unsafe extern "C-unwind" fn slot_callbacks(_: Relation) -> *const pg_sys::TupleTableSlotOps {
    &raw const pg_sys::TTSOpsHeapTuple
}

unsafe extern "C-unwind" fn fetch(
    relation: Relation,
    _: ItemPointer,
    _: Snapshot,
    row: *mut TupleTableSlot,
) -> bool {
    // SAFETY: the executor passes the stand-in and a slot with the table's columns.
    unsafe {
        with_target(relation, |target| {
            target.copy_old_row(row);
            Ok(true)
        })
    }
}

unsafe extern "C-unwind" fn lock(
    relation: Relation,
    _: ItemPointer,
    _: Snapshot,
    row: *mut TupleTableSlot,
    _: CommandId,
    mode: LockTupleMode::Type,
    _: LockWaitPolicy::Type,
    flags: u8,
    failure: *mut TM_FailureData,
) -> TM_Result::Type {
    // SAFETY: the executor passes the stand-in, a slot with the table's columns, and room for the failure.
    unsafe {
        with_target(relation, |target| {
            let result = target.lock(mode, flags, failure)?;
            target.copy_old_row(row);
            Ok(result)
        })
    }
}

unsafe extern "C-unwind" fn insert(
    relation: Relation,
    row: *mut TupleTableSlot,
    _: CommandId,
    _: c_int,
    _: *mut pg_sys::BulkInsertStateData,
) {
    // SAFETY: the executor passes the stand-in and a row of the table.
    unsafe { with_target(relation, |target| target.insert(row)) }
}

unsafe extern "C-unwind" fn update(
    relation: Relation,
    _: ItemPointer,
    row: *mut TupleTableSlot,
    _: CommandId,
    _: Snapshot,
    _: Snapshot,
    _: bool,
    failure: *mut TM_FailureData,
    mode: *mut LockTupleMode::Type,
    indexes: *mut UpdateIndexes,
) -> TM_Result::Type {
    // SAFETY: the executor passes the stand-in, a row of the table, and room for the three results.
    unsafe {
        (*mode, *indexes) = (LockTupleMode::LockTupleNoKeyExclusive, UpdateIndexes::default());
        with_target(relation, |target| target.update(row, failure))
    }
}

unsafe extern "C-unwind" fn delete(
    relation: Relation,
    _: ItemPointer,
    _: CommandId,
    _: Snapshot,
    _: Snapshot,
    _: bool,
    failure: *mut TM_FailureData,
    _: bool,
) -> TM_Result::Type {
    // SAFETY: the executor passes the stand-in and room for the failure.
    unsafe { with_target(relation, |target| target.delete(failure)) }
}
