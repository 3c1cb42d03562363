//! Runs a nested part of the current statement with PostgreSQL's own planner and executor.
//!
//! No frame here has destructors: the server's functions are called unguarded, so that an error in a row keeps its
//! constraint and its context. Executor hooks see only the outer statement.
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ptr::null_mut;

use pg::callback;
use pg::compat::raw;
use pg::plans::inherit_init_plan_parameters;
use pgrx::pg_sys::{
    self, CmdType, EState, ExprContext, ExprState, ParamListInfo, PlannedStmt, Query, QueryDesc,
    TupleTableSlot,
};

/// What the executor takes for the end: no row.
pub const NO_ROW: *mut TupleTableSlot = null_mut();

/// Plans a query over local partitions.
///
/// # Safety
/// `query` is over local partitions that are locked; the caller's frame has no destructors.
pub unsafe fn plan(
    query: *mut Query,
    source: *const c_char,
    parameters: ParamListInfo,
) -> *mut PlannedStmt {
    // SAFETY: the relations of `query` are locked, and no frame that an error would skip has destructors.
    unsafe {
        let planned = raw::standard_planner(query, source, 0, parameters);
        if !(*planned).subplans.is_null() {
            callback(|| {
                inherit_init_plan_parameters(planned);
                Ok(())
            });
        }
        planned
    }
}

/// Plans a query over any tables, as one that a client sends.
///
/// # Safety
/// `query` is valid, analysed and rewritten, and the caller's own; the caller's frame has no destructors.
pub unsafe fn replan(
    query: *mut Query,
    source: *const c_char,
    parameters: ParamListInfo,
) -> *mut PlannedStmt {
    // SAFETY: `query` is rewritten and may be modified, and no frame that an error would skip has destructors.
    unsafe {
        raw::AcquireRewriteLocks(query, true, false);
        raw::pg_plan_query(query, source, 0, parameters)
    }
}

/// Builds the values for `$1`, `$2`, … of a nested statement.
///
/// # Safety
/// Both arrays have an entry for each of the types.
pub unsafe fn parameters(
    types: &[pg_sys::Oid],
    values: *const pg_sys::Datum,
    nulls: *const bool,
    flags: u32,
) -> ParamListInfo {
    // SAFETY: `values`, `nulls` and the array that `makeParamList` allocates each have `types.len()` entries.
    unsafe {
        let list = pg_sys::makeParamList(types.len() as i32);
        let entries = (*list).params.as_mut_ptr();
        for (at, kind) in types.iter().enumerate() {
            *entries.add(at) = pg_sys::ParamExternData {
                value: *values.add(at),
                isnull: *nulls.add(at),
                pflags: flags as u16,
                ptype: *kind,
            };
        }
        list
    }
}

/// Expressions to evaluate, and where their results go.
#[derive(Clone, Copy)]
pub struct Evaluation {
    /// The prepared expressions.
    pub expressions: *mut *mut ExprState,
    /// The result of each expression.
    pub values: *mut pg_sys::Datum,
    /// Whether each result is NULL.
    pub nulls: *mut bool,
    /// The length of each of the three arrays.
    pub count: usize,
}

/// Evaluates expressions.
///
/// # Safety
/// The arrays are valid; the caller's frame has no destructors, so that an error in an expression keeps all its fields.
pub unsafe fn evaluate(evaluation: Evaluation, context: *mut ExprContext) {
    let Evaluation { expressions, values, nulls, count } = evaluation;
    let mut i = 0;
    while i < count {
        // SAFETY: the three arrays have `count` entries, and this frame has no destructors.
        unsafe {
            let state = *expressions.add(i);
            if let Some(evaluate) = (*state).evalfunc {
                *values.add(i) = evaluate(state, context, nulls.add(i));
            }
        }
        i += 1;
    }
}

/// Starts a plan within the statement that `estate` runs, with the same snapshot and flags.
///
/// Its AFTER triggers are queued for the end of that statement, when all nodes have changed their rows.
/// A queue of its own would also take the events that other nodes report meanwhile, and lose them.
///
/// # Safety
/// The plan's relations are locked, the query context of `estate` is current, and the caller's frame has no
/// destructors.
pub unsafe fn start(
    estate: *mut EState,
    planned: *mut PlannedStmt,
    parameters: ParamListInfo,
) -> *mut QueryDesc {
    // SAFETY: `estate` and its snapshot outlive the query. The receiver is never called: rows are taken from the plan
    // itself.
    unsafe {
        let query = raw::CreateQueryDesc(
            planned,
            (*estate).es_sourceText,
            (*estate).es_snapshot,
            (*estate).es_crosscheck_snapshot,
            pg_sys::None_Receiver,
            parameters,
            (*estate).es_queryEnv,
            (*estate).es_instrument,
        );
        let explains = (*estate).es_top_eflags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as i32;
        raw::standard_ExecutorStart(query, explains | pg_sys::EXEC_FLAG_SKIP_TRIGGERS as i32);
        // Triggers, or statements beside a cursor, may have run later commands by now. Their changes must count as
        // later.
        if (*query).operation == CmdType::CMD_SELECT {
            (*(*query).estate).es_output_cid = (*(*estate).es_snapshot).curcid;
        } else if (*(*estate).es_plannedstmt).commandType != CmdType::CMD_SELECT {
            (*(*query).estate).es_output_cid = (*estate).es_output_cid;
        }
        if matches!((*query).operation, CmdType::CMD_UPDATE | CmdType::CMD_MERGE)
            && let Some(map) = crate::cluster_map::map()
        {
            pg::callback(|| Ok(map.note_started(query)?));
        }
        query
    }
}

/// The next row. At the end changed rows are counted to the outer statement.
///
/// # Safety
/// `query` was started by [`start`] for `outer`.
pub unsafe fn next(outer: *mut EState, query: *mut QueryDesc) -> *mut TupleTableSlot {
    // SAFETY: `start` has started `query`, which has not ended; this frame has no destructors.
    unsafe {
        let estate = (*query).estate;
        if (*estate).es_finished {
            return NO_ROW;
        }
        let former = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = (*estate).es_query_cxt;
        let each = (*estate).es_per_tuple_exprcontext;
        if !each.is_null() {
            raw::MemoryContextReset((*each).ecxt_per_tuple_memory);
        }
        let top = (*query).planstate;
        let mut slot = match (*top).ExecProcNode {
            Some(execute) => execute(top),
            None => NO_ROW,
        };
        if slot.is_null() || (*slot).tts_flags as u32 & pg_sys::TTS_FLAG_EMPTY != 0 {
            slot = NO_ROW;
            raw::standard_ExecutorFinish(query);
            if (*query).operation != CmdType::CMD_SELECT {
                (*outer).es_processed += (*estate).es_processed;
            }
        } else if !(*estate).es_junkFilter.is_null() {
            slot = raw::ExecFilterJunk((*estate).es_junkFilter, slot);
        }
        pg_sys::CurrentMemoryContext = former;
        slot
    }
}

/// # Safety
/// `query` was started by [`start`]; the caller's frame has no destructors.
pub unsafe fn end(query: *mut QueryDesc) {
    // SAFETY: `start` has started `query`, which has not ended; this frame has no destructors.
    unsafe {
        let estate = (*query).estate;
        let explains = (*estate).es_top_eflags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as i32 != 0;
        if !(*estate).es_finished && !explains {
            raw::standard_ExecutorFinish(query);
        }
        raw::standard_ExecutorEnd(query);
        raw::FreeQueryDesc(query);
    }
}
