//! The executor's callbacks for scans. Their frames have no destructors.
#![allow(unsafe_code)]

use pg::callback;
use pg::compat::raw;
use pgrx::pg_sys;

use super::state::{ScanState, Step};
use crate::nested;

/// BeginForeignScan: creates the state. Only scans that are bound ahead send something now.
pub unsafe extern "C-unwind" fn begin(node: *mut pg_sys::ForeignScanState, flags: i32) {
    if flags as u32 & pg_sys::EXEC_FLAG_EXPLAIN_ONLY != 0 {
        return;
    }
    // SAFETY: the executor passes valid pointers; this frame has no destructors.
    unsafe { callback(|| ScanState::begin(node)) }
}

/// IterateForeignScan: returns the next row, or an empty slot.
pub unsafe extern "C-unwind" fn iterate(
    node: *mut pg_sys::ForeignScanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: called by the executor after `begin`; this frame has no destructors, so an error in a parameter's
    // expression keeps all its fields.
    unsafe {
        loop {
            match callback(|| ScanState::of(node).step(node)) {
                Step::Slot => return (*node).ss.ss_ScanTupleSlot,
                Step::Evaluate(evaluation, context) => nested::evaluate(evaluation, context),
            }
        }
    }
}

/// ReScanForeignScan: restarts the scan, with the same parameters or new ones.
pub unsafe extern "C-unwind" fn rescan(node: *mut pg_sys::ForeignScanState) {
    // SAFETY: called by the executor after `begin`; this frame has no destructors.
    unsafe {
        if !(*node).fdw_state.is_null() {
            callback(|| {
                ScanState::of(node).rescan(!(*node).ss.ps.chgParam.is_null());
                Ok(())
            })
        }
    }
}

/// EndForeignScan: has the portal closed with the next request.
pub unsafe extern "C-unwind" fn end(node: *mut pg_sys::ForeignScanState) {
    // SAFETY: called by the executor; the state is null under EXPLAIN.
    unsafe {
        if !(*node).fdw_state.is_null() {
            callback(|| {
                ScanState::of(node).end();
                Ok(())
            })
        }
    }
}

/// RecheckForeignScan. PostgreSQL rechecks the conditions of a single relation itself; a join is rechecked by joining
/// the current rows locally.
pub unsafe extern "C-unwind" fn recheck(
    node: *mut pg_sys::ForeignScanState,
    slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the executor passes valid pointers; this frame has no destructors. A join that can be checked has its
    // local plan as the outer child, of the same columns.
    unsafe {
        let plan: *mut pg_sys::ForeignScan = (*node).ss.ps.plan.cast();
        let local_join = (*node).ss.ps.lefttree;
        if (*plan).scan.scanrelid > 0 || local_join.is_null() {
            return true;
        }
        if !(*local_join).chgParam.is_null() {
            raw::ExecReScan(local_join);
        }
        let Some(next) = (*local_join).ExecProcNode else { return false };
        let row = next(local_join);
        if row.is_null() || (u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY) != 0 {
            return false;
        }
        let Some(clear) = (*(*slot).tts_ops).clear else { return false };
        let Some(copy) = (*(*slot).tts_ops).copyslot else { return false };
        clear(slot);
        copy(slot, row);
        true
    }
}
