//! The executor's calls, as frames without destructors: this node's share runs between them unguarded, so that its
//! errors keep all their fields.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::raw;
use pg::{Error, callback};
use pgrx::pg_sys::{
    self, CustomExecMethods, CustomScan, CustomScanMethods, CustomScanState, EState, ScanState,
    TupleTableSlot,
};

use super::explain;
use super::key_lists::divide_key_lists;
use super::running::{NodesScan, Running, Step};
use super::states::stop_before_final_functions;
use crate::custom_scan::{
    Calls, Methods, exec_methods, new_state, next_row, register, restart, scan_methods,
};
use crate::{modify, nested, session};

/// The methods of the plan node.
pub static SCAN_METHODS: Methods<CustomScanMethods> = scan_methods(c"Nodes", create);

static EXEC_METHODS: Methods<CustomExecMethods> =
    exec_methods(c"Nodes", Calls { begin, execute, end, rescan, explain: explain::explain });

/// Registers the plan node; called once, at load.
pub fn init() {
    register(&SCAN_METHODS);
}

unsafe extern "C-unwind" fn create(_plan: *mut CustomScan) -> *mut pg_sys::Node {
    // SAFETY: called by the executor; the state begins with the executor's own, and is made of
    // numbers and pointers.
    unsafe { callback(|| Ok(new_state::<NodesScan>(&EXEC_METHODS))) }
}

unsafe extern "C-unwind" fn begin(node: *mut CustomScanState, estate: *mut EState, flags: i32) {
    let node: *mut NodesScan = node.cast();
    // SAFETY: called by the executor with a node of `create`; no destructor is live in this frame.
    unsafe {
        let plan: *mut CustomScan = (*node).scan.ss.ps.plan.cast();
        let children = (*plan).custom_plans;
        if !children.is_null() {
            let child = (*(*children).elements).ptr_value.cast();
            (*node).here = raw::ExecInitNode(child, estate, flags);
        }
        callback(|| {
            if !(*node).here.is_null() {
                (*node).scan.custom_ps = pg_sys::lappend(null_mut(), (*node).here.cast());
            }
            Running::begin(node)
        });
        let explains = flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as i32 != 0;
        if !explains && callback(|| Ok(Running::of(node).binds_ahead(estate))) {
            start(node, || {
                let step = session::ahead_of_run(estate, || Running::of(node).start(node))?;
                Ok(step.unwrap_or(Step::Ready))
            });
        }
    }
}

/// Has the other nodes begin, by the steps that `next` returns.
///
/// SAFETY: called from a frame without destructors, with a node that has begun.
unsafe fn start(node: *mut NodesScan, next: impl Fn() -> Result<Step, Error> + Copy) {
    // SAFETY: the executor's pointers are valid during this call; no destructor is live in this frame.
    unsafe {
        let estate = (*node).scan.ss.ps.state;
        let former = pg_sys::CurrentMemoryContext;
        pg_sys::CurrentMemoryContext = (*estate).es_query_cxt;
        loop {
            match callback(next) {
                Step::Ready => break,
                Step::Evaluate(evaluation) => {
                    nested::evaluate(evaluation, (*node).scan.ss.ps.ps_ExprContext);
                }
                Step::Plan { query, parameters, is_share } => {
                    let source = (*estate).es_sourceText;
                    let planned = match is_share {
                        true => nested::plan(query, source, parameters),
                        false => nested::replan(query, source, parameters),
                    };
                    callback(|| {
                        if is_share {
                            divide_key_lists(planned);
                        }
                        if is_share && Running::of(node).has_states() {
                            stop_before_final_functions((*planned).planTree);
                        }
                        Running::of(node).planned(planned)
                    });
                }
                Step::Gather { planned } => {
                    let parameters = (*estate).es_param_list_info;
                    let started = nested::start(estate, planned, parameters);
                    if let Some(map) = crate::cluster_map::map() {
                        callback(|| Ok(map.check_source(started)?));
                    }
                    let row = nested::next(estate, started);
                    callback(|| {
                        Running::of(node).gathered(row);
                        Ok(())
                    });
                    nested::end(started);
                }
                Step::StartHere { planned, parameters } => {
                    (*node).nested = nested::start(estate, planned, parameters);
                }
            }
        }
        pg_sys::CurrentMemoryContext = former;
    }
}

/// The next row of this node's share, or none.
///
/// SAFETY: called from a frame without destructors, with a node that has started.
unsafe fn next_here(node: *mut NodesScan) -> *mut TupleTableSlot {
    // SAFETY: the executor's pointers are valid during this call; no destructor is live in this frame.
    unsafe {
        if !(*node).nested.is_null() {
            return nested::next((*node).scan.ss.ps.state, (*node).nested);
        }
        let here = (*node).here;
        if here.is_null() {
            return null_mut();
        }
        if !(*here).chgParam.is_null() {
            raw::ExecReScan(here);
        }
        match (*here).ExecProcNode {
            Some(execute) => execute(here),
            None => null_mut(),
        }
    }
}

/// Ends this node's share, if it was planned by itself.
///
/// SAFETY: called from a frame without destructors, with a node that has begun.
unsafe fn end_nested(node: *mut NodesScan) {
    // SAFETY: the executor has begun `node`, and no destructor is live in this frame.
    unsafe {
        if !(*node).nested.is_null() {
            nested::end((*node).nested);
            (*node).nested = null_mut();
        }
    }
}

unsafe extern "C-unwind" fn execute(node: *mut CustomScanState) -> *mut TupleTableSlot {
    // SAFETY: called by the executor after `begin`; `next` returns the scan's slot, and there is nothing to recheck.
    unsafe { next_row(node, next) }
}

/// The next row of any node: first those of this one, while the others are at work.
unsafe extern "C-unwind" fn next(node: *mut ScanState) -> *mut TupleTableSlot {
    let node: *mut NodesScan = node.cast();
    // SAFETY: the executor's pointers are valid during this call; no destructor is live in this frame. Both slots have
    // the columns of the fragment.
    unsafe {
        if !(*(*node).running).is_started() {
            start(node, || Running::of(node).start(node));
        }
        loop {
            let is_turn = (*(*node).running).is_turn_of_this_node();
            if is_turn && !(*node).is_done_here {
                let row = next_here(node);
                if !row.is_null() && (*row).tts_flags as u32 & pg_sys::TTS_FLAG_EMPTY == 0 {
                    return row;
                }
                (*node).is_done_here = true;
            }
            let former = pg_sys::CurrentMemoryContext;
            pg_sys::CurrentMemoryContext = (*(*node).scan.ss.ps.state).es_query_cxt;
            callback(|| Running::of(node).fetch(node));
            modify::process_reports((*node).scan.ss.ps.state);
            pg_sys::CurrentMemoryContext = former;
            let slot = (*node).scan.ss.ss_ScanTupleSlot;
            let is_row = (*slot).tts_flags as u32 & pg_sys::TTS_FLAG_EMPTY == 0;
            if is_row || is_turn {
                return slot;
            }
        }
    }
}

unsafe extern "C-unwind" fn end(node: *mut CustomScanState) {
    let node: *mut NodesScan = node.cast();
    // SAFETY: called by the executor after `begin`; no destructor in this frame.
    unsafe {
        if !(*node).running.is_null() {
            callback(|| Running::of(node).end());
        }
        end_nested(node);
        if !(*node).here.is_null() {
            raw::ExecEndNode((*node).here);
        }
    }
}

unsafe extern "C-unwind" fn rescan(node: *mut CustomScanState) {
    let node: *mut NodesScan = node.cast();
    // SAFETY: the executor has begun `node`, and no destructor is live in this frame.
    unsafe {
        restart(&raw mut (*node).scan);
        callback(|| Running::of(node).end());
        end_nested(node);
        (*node).is_done_here = false;
        if !(*node).here.is_null() && (*(*node).here).chgParam.is_null() {
            raw::ExecReScan((*node).here);
        }
    }
}
