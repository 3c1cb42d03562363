//! The executor's calls, as frames without destructors: an error of what is run in between keeps all its fields.
#![allow(unsafe_code)]

use pg::callback;
use pgrx::pg_sys::{
    self, CustomExecMethods, CustomScan, CustomScanMethods, CustomScanState, EState, ScanState,
    TupleTableSlot,
};

use super::running::{Running, Step};
use crate::custom_scan::{
    Calls, Methods, exec_methods, new_state, next_row, register, restart, scan_methods,
};
use crate::explain::text;
use crate::nested;

/// The executor's node, extended by the claim's state.
#[repr(C)]
pub struct ClaimScan {
    /// The part that PostgreSQL knows.
    pub scan: CustomScanState,
    /// The execution state; null until the node has begun.
    pub running: *mut Running,
}

/// The methods of the plan node.
pub static SCAN_METHODS: Methods<CustomScanMethods> = scan_methods(c"Claim", create);

static EXEC_METHODS: Methods<CustomExecMethods> =
    exec_methods(c"Claim", Calls { begin, execute, end, rescan, explain });

/// Shows whose rows are locked.
unsafe extern "C-unwind" fn explain(
    node: *mut CustomScanState,
    _ancestors: *mut pg_sys::List,
    es: *mut pg_sys::ExplainState,
) {
    // SAFETY: called by EXPLAIN with the executor's pointers; no destructor is live in this frame.
    unsafe {
        callback(|| {
            text(es, c"Locks First Rows Of", Running::of(node.cast()).table().as_bytes());
            Ok(())
        });
    }
}

/// Registers the plan node; called once, at load.
pub fn init() {
    register(&SCAN_METHODS);
}

unsafe extern "C-unwind" fn create(_plan: *mut CustomScan) -> *mut pg_sys::Node {
    // SAFETY: called by the executor; the state begins with the executor's own, and is made of
    // numbers and pointers.
    unsafe { callback(|| Ok(new_state::<ClaimScan>(&EXEC_METHODS))) }
}

unsafe extern "C-unwind" fn begin(node: *mut CustomScanState, _estate: *mut EState, _flags: i32) {
    // SAFETY: called by the executor with a node of `create`.
    unsafe { callback(|| Running::begin(node.cast())) }
}

unsafe extern "C-unwind" fn execute(node: *mut CustomScanState) -> *mut TupleTableSlot {
    // SAFETY: called by the executor after `begin`; `next` returns the scan's slot, and there is nothing to recheck.
    unsafe { next_row(node, next) }
}

/// The next row that could be locked.
unsafe extern "C-unwind" fn next(node: *mut ScanState) -> *mut TupleTableSlot {
    let node: *mut ClaimScan = node.cast();
    // SAFETY: the executor's pointers are valid during this call; no destructor is live in this frame. The statements
    // that are run have the columns of the slots that they are copied to.
    unsafe {
        let estate = (*node).scan.ss.ps.state;
        let slot = (*node).scan.ss.ss_ScanTupleSlot;
        let (Some(clear), Some(copy)) = ((*(*slot).tts_ops).clear, (*(*slot).tts_ops).copyslot)
        else {
            return slot;
        };
        let former = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = (*estate).es_query_cxt;
        clear(slot);
        loop {
            match callback(|| Running::of(node).step()) {
                Step::Done => break,
                Step::Evaluate(evaluation) => {
                    nested::evaluate(evaluation, (*node).scan.ss.ps.ps_ExprContext);
                }
                Step::Search { planned, parameters } => {
                    let started = nested::start(estate, planned, parameters);
                    loop {
                        let row = nested::next(estate, started);
                        if row.is_null() {
                            break;
                        }
                        callback(|| {
                            Running::of(node).record_candidate(row);
                            Ok(())
                        });
                    }
                    nested::end(started);
                }
                Step::Plan { query, parameters } => {
                    let planned = nested::replan(query, (*estate).es_sourceText, parameters);
                    callback(|| {
                        Running::of(node).planned(planned);
                        Ok(())
                    });
                }
                Step::Lock { planned, parameters } => {
                    let started = nested::start(estate, planned, parameters);
                    let row = nested::next(estate, started);
                    if !row.is_null() {
                        copy(slot, row);
                        (*(*node).running).count();
                    }
                    nested::end(started);
                    if !row.is_null() {
                        break;
                    }
                }
            }
        }
        pg_sys::CurrentMemoryContext = former;
        slot
    }
}

unsafe extern "C-unwind" fn end(_node: *mut CustomScanState) {}

unsafe extern "C-unwind" fn rescan(node: *mut CustomScanState) {
    let node: *mut ClaimScan = node.cast();
    // SAFETY: called by the executor after `begin`; no destructor in this frame.
    unsafe {
        restart(&raw mut (*node).scan);
        (*(*node).running).rewind();
    }
}
