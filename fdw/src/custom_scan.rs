//! What our plan nodes have in common: tables of callbacks, and the state that the executor makes.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};

use pg::compat::raw;
use pgrx::pg_sys::{
    self, CustomExecMethods, CustomScan, CustomScanMethods, CustomScanState, NodeTag,
};

/// The next of the rows that `next` returns that meets the node's conditions, as the node shows it.
/// Unguarded: its errors pass over the caller's frame.
///
/// # Safety
/// The executor's node; `next` returns the slots that the executor knows; the caller is a
/// plain-old frame.
pub unsafe fn next_row(
    node: *mut CustomScanState,
    next: unsafe extern "C-unwind" fn(*mut pg_sys::ScanState) -> *mut pg_sys::TupleTableSlot,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: per the contract.
    unsafe { raw::ExecScan(&raw mut (*node).ss, Some(next), Some(recheck)) }
}

/// There is nothing to look at again.
unsafe extern "C-unwind" fn recheck(
    _node: *mut pg_sys::ScanState,
    _slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    true
}

/// Has the executor begin such a scan anew. Unguarded.
///
/// # Safety
/// The executor's node; the caller is a plain-old frame.
pub unsafe fn restart(node: *mut CustomScanState) {
    // SAFETY: per the contract.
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

/// What a plan names.
pub const fn scan_methods(
    name: &'static CStr,
    create: unsafe extern "C-unwind" fn(*mut CustomScan) -> *mut pg_sys::Node,
) -> Methods<CustomScanMethods> {
    Methods(CustomScanMethods { CustomName: name.as_ptr(), CreateCustomScanState: Some(create) })
}

/// What the state of such a node names. None of ours runs in parallel workers.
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

/// The state of a node that has not begun.
///
/// # Safety
/// `T` begins with a `CustomScanState` and may be zeroed.
pub unsafe fn new_state<T>(methods: &'static Methods<CustomExecMethods>) -> *mut pg_sys::Node {
    // SAFETY: per the contract; guarded; zeroed memory of its size.
    unsafe {
        let state: *mut CustomScanState = pg_sys::palloc0(size_of::<T>()).cast();
        (*state).ss.ps.type_ = NodeTag::T_CustomScanState;
        (*state).methods = &raw const methods.0;
        state.cast()
    }
}

/// Makes a kind of node known; once, at load.
pub fn register(methods: &'static Methods<CustomScanMethods>) {
    // SAFETY: guarded; the table lives as long as the process.
    unsafe { pg_sys::RegisterCustomScanMethods(&raw const methods.0) }
}
