//! What our plan nodes have in common: tables of callbacks, paths, and the state that the executor makes.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::ptr::null_mut;

use pg::compat::raw;
use pg::nodes::make_node;
use pgrx::pg_sys::{
    self, CustomExecMethods, CustomPath, CustomPathMethods, CustomScan, CustomScanMethods,
    CustomScanState, NodeTag,
};

/// Returns the projection of the next row from `next` that passes the node's conditions. The call is unguarded, so
/// errors jump over the caller's frame.
///
/// # Safety
/// `node` is being executed, `next` returns slots that the executor knows, and the caller's frame has no destructors.
pub unsafe fn next_row(
    node: *mut CustomScanState,
    next: unsafe extern "C-unwind" fn(*mut pg_sys::ScanState) -> *mut pg_sys::TupleTableSlot,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `node` is being executed, and no frame that an error would skip has destructors.
    unsafe { raw::ExecScan(&raw mut (*node).ss, Some(next), Some(recheck)) }
}

/// The recheck method for `ExecScan`. Our nodes have no conditions to recheck.
unsafe extern "C-unwind" fn recheck(
    _node: *mut pg_sys::ScanState,
    _slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    true
}

/// Resets the executor's scan state for a rescan. The call is unguarded.
///
/// # Safety
/// `node` is being executed, and the caller's frame has no destructors.
pub unsafe fn restart(node: *mut CustomScanState) {
    // SAFETY: `node` is being executed, and no frame that an error would skip has destructors.
    unsafe { raw::ExecScanReScan(&raw mut (*node).ss) }
}

/// A table of callbacks that is never written to.
pub struct Methods<T>(pub T);

// SAFETY: constant function pointers and a constant name.
unsafe impl<T> Sync for Methods<T> {}

/// The executor's calls for one kind of node.
pub struct Calls {
    pub begin: unsafe extern "C-unwind" fn(*mut CustomScanState, *mut pg_sys::EState, c_int),
    pub execute: unsafe extern "C-unwind" fn(*mut CustomScanState) -> *mut pg_sys::TupleTableSlot,
    pub end: unsafe extern "C-unwind" fn(*mut CustomScanState),
    pub rescan: unsafe extern "C-unwind" fn(*mut CustomScanState),
    pub explain: unsafe extern "C-unwind" fn(
        *mut CustomScanState,
        *mut pg_sys::List,
        *mut pg_sys::ExplainState,
    ),
}

/// Builds the method table of a `CustomScan` plan node.
pub const fn scan_methods(
    name: &'static CStr,
    create: unsafe extern "C-unwind" fn(*mut CustomScan) -> *mut pg_sys::Node,
) -> Methods<CustomScanMethods> {
    Methods(CustomScanMethods { CustomName: name.as_ptr(), CreateCustomScanState: Some(create) })
}

/// Builds the method table of a `CustomScanState`. None of our nodes runs in parallel workers.
pub const fn exec_methods(name: &'static CStr, calls: Calls) -> Methods<CustomExecMethods> {
    Methods(CustomExecMethods {
        CustomName: name.as_ptr(),
        BeginCustomScan: Some(calls.begin),
        ExecCustomScan: Some(calls.execute),
        EndCustomScan: Some(calls.end),
        ReScanCustomScan: Some(calls.rescan),
        MarkPosCustomScan: None,
        RestrPosCustomScan: None,
        EstimateDSMCustomScan: None,
        InitializeDSMCustomScan: None,
        ReInitializeDSMCustomScan: None,
        InitializeWorkerCustomScan: None,
        ShutdownCustomScan: None,
        ExplainCustomScan: Some(calls.explain),
    })
}

/// Replaces the paths of a relation with one of ours, which `complete` gives its costs and contents.
///
/// # Safety
/// The pointers are the planner's, and `rel` has its final row estimate.
pub unsafe fn set_only_path(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    methods: &'static Methods<CustomPathMethods>,
    complete: impl FnOnce(&mut CustomPath),
) {
    // SAFETY: the planner's pointers outlive this call; the path is allocated here.
    unsafe {
        let custom: &mut CustomPath = &mut *make_node(NodeTag::T_CustomPath);
        custom.path.pathtype = NodeTag::T_CustomScan;
        custom.path.parent = rel;
        custom.path.pathtarget = (*rel).reltarget;
        // Within a LATERAL subquery, the outputs or another branch of a UNION ALL may need an outer row.
        custom.path.param_info =
            pg_sys::get_baserel_parampathinfo(root, rel, (*rel).lateral_relids);
        custom.path.rows = (*rel).rows;
        custom.flags = pg_sys::CUSTOMPATH_SUPPORT_PROJECTION;
        custom.methods = &raw const methods.0;
        complete(custom);
        (*rel).pathlist = null_mut();
        (*rel).partial_pathlist = null_mut();
        pg_sys::add_path(rel, std::ptr::from_mut(custom).cast());
    }
}

/// Allocates the zeroed executor state of a node.
///
/// # Safety
/// `T` begins with a `CustomScanState` and may be zeroed.
pub unsafe fn new_state<T>(methods: &'static Methods<CustomExecMethods>) -> *mut pg_sys::Node {
    // SAFETY: the allocation has the size of `T`, which begins with a `CustomScanState` and may be zeroed.
    unsafe {
        let state: *mut CustomScanState = pg_sys::palloc0(size_of::<T>()).cast();
        (*state).ss.ps.type_ = NodeTag::T_CustomScanState;
        (*state).methods = &raw const methods.0;
        state.cast()
    }
}

/// Registers a kind of plan node when the library is loaded.
pub fn register(methods: &'static Methods<CustomScanMethods>) {
    // SAFETY: the table lives as long as the process.
    unsafe { pg_sys::RegisterCustomScanMethods(&raw const methods.0) }
}
