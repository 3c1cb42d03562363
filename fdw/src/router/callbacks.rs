//! The executor's calls, as frames without destructors: the leaf's plan runs between them unguarded, so that its errors
//! keep all their fields.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::{Error, Report, callback};
use pgrx::pg_sys::{self, CustomExecMethods, CustomScan, CustomScanMethods, EState};

use super::running::{Running, Step};
use super::{explain, memo, statement_triggers};
use crate::custom_scan::{Calls, Methods, exec_methods, new_state, register, scan_methods};
use crate::{modify, nested, session};

/// The executor's node, extended by the router's state.
#[repr(C)]
pub struct RouterScan {
    /// The part that PostgreSQL knows.
    pub scan: pg_sys::CustomScanState,
    /// The execution state; null until the node has begun.
    pub running: *mut Running,
    /// The target relation, between its BEFORE and AFTER statement triggers; otherwise null.
    pub target: *mut pg_sys::ResultRelInfo,
    /// Whether the BEFORE statement triggers have fired.
    pub has_fired: bool,
}

/// The methods of the router's plan node.
pub static SCAN_METHODS: Methods<CustomScanMethods> = scan_methods(c"Router", create);

static EXEC_METHODS: Methods<CustomExecMethods> =
    exec_methods(c"Router", Calls { begin, execute, end, rescan, explain: explain::explain });

/// Registers the plan node; called once, at load.
pub fn init() {
    memo::init();
    register(&SCAN_METHODS);
}

unsafe extern "C-unwind" fn create(_plan: *mut CustomScan) -> *mut pg_sys::Node {
    // SAFETY: called by the executor; the state begins with the executor's own, and is made of
    // numbers and pointers.
    unsafe { callback(|| Ok(new_state::<RouterScan>(&EXEC_METHODS))) }
}

unsafe extern "C-unwind" fn begin(
    node: *mut pg_sys::CustomScanState,
    _estate: *mut EState,
    _flags: i32,
) {
    let node: *mut RouterScan = node.cast();
    // SAFETY: called by the executor with a node of `create`; no destructor is live
    // in this frame.
    unsafe {
        callback(|| Running::begin(node));
        if callback(|| Ok(is_cursor((*node).scan.ss.ps.state))) {
            prepare(node);
            callback(|| {
                session::ahead_of_run((*node).scan.ss.ps.state, || Running::of(node).bind())
            });
        }
    }
}

/// Whether the statement belongs to a cursor, whose rows are fetched while other statements run.
unsafe fn is_cursor(estate: *mut EState) -> bool {
    // SAFETY: `estate` and the active portal are valid during execution. Portals of EXECUTE are named but not visible.
    unsafe {
        (*(*estate).es_plannedstmt).commandType == pg_sys::CmdType::CMD_SELECT
            && session::belongs_to_cursor(estate)
            && pg_sys::ActivePortal.as_ref().is_some_and(|portal| portal.visible)
    }
}

/// Advances a node until it can return rows.
///
/// # Safety
/// `node` has begun; called from a frame without destructors.
pub unsafe fn prepare(node: *mut RouterScan) {
    // SAFETY: the executor's pointers are valid during this call; no destructor is live in this frame.
    unsafe {
        let estate = (*node).scan.ss.ps.state;
        let former = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = (*estate).es_query_cxt;
        loop {
            match callback(|| Running::of(node).prepare(node)) {
                Step::Ready => break,
                Step::Evaluate(evaluation) => {
                    nested::evaluate(evaluation, (*node).scan.ss.ps.ps_ExprContext);
                }
                Step::Plan { query, parameters } => {
                    let planned = nested::plan(query, (*estate).es_sourceText, parameters);
                    callback(|| Running::of(node).planned(planned));
                }
                Step::Start { planned, parameters } => {
                    let started = nested::start(estate, planned, parameters);
                    callback(|| {
                        Running::of(node).started(started);
                        Ok(())
                    });
                }
            }
        }
        pg_sys::CurrentMemoryContext = former;
    }
}

unsafe extern "C-unwind" fn execute(
    node: *mut pg_sys::CustomScanState,
) -> *mut pg_sys::TupleTableSlot {
    let node: *mut RouterScan = node.cast();
    // SAFETY: called by the executor after `begin`; no destructor in this frame.
    unsafe {
        let estate = (*node).scan.ss.ps.state;
        let triggers = (*(*node).running).triggers();
        if triggers.fire() && !(*node).has_fired {
            (*node).has_fired = true;
            let former = pg_sys::CurrentMemoryContext;
            pg_sys::CurrentMemoryContext = (*estate).es_query_cxt;
            (*node).target = statement_triggers::before(estate, triggers);
            pg_sys::CurrentMemoryContext = former;
        }
        loop {
            if !(*(*node).running).is_ready() {
                prepare(node);
            }
            let query = (*(*node).running).local();
            let slot = if query.is_null() {
                callback(|| Running::of(node).fetch(node));
                modify::process_reports(estate);
                (*node).scan.ss.ss_ScanTupleSlot
            } else {
                nested::next(estate, query)
            };
            let is_row = !slot.is_null() && (*slot).tts_flags as u32 & pg_sys::TTS_FLAG_EMPTY == 0;
            let repeats = (*(*node).running).partitions().is_some();
            if is_row {
                return slot;
            }
            if !repeats || !callback(|| Running::of(node).advance()) {
                if !(*node).target.is_null() {
                    statement_triggers::after(estate, triggers, (*node).target);
                    (*node).target = null_mut();
                }
                return slot;
            }
            if !query.is_null() {
                nested::end(query);
            }
        }
    }
}

unsafe extern "C-unwind" fn end(node: *mut pg_sys::CustomScanState) {
    let node: *mut RouterScan = node.cast();
    // SAFETY: called by the executor after `begin`; no destructor in this frame.
    unsafe {
        if (*node).running.is_null() {
            return;
        }
        let query = (*(*node).running).local();
        if query.is_null() {
            callback(|| {
                Running::of(node).end();
                Ok(())
            });
        } else {
            nested::end(query);
        }
    }
}

/// Raises an error: only cursors rewind, and their rows are materialized.
unsafe extern "C-unwind" fn rescan(_node: *mut pg_sys::CustomScanState) {
    // SAFETY: no destructor is live here.
    unsafe {
        callback(|| -> Result<(), Error> {
            Err(Report::internal("a routed statement cannot be run again").into())
        })
    }
}
