//! Row security for new versions of rows that the wrapper has made, and the executor has not seen.

use pg::compat::raw;
use pg::transition::has_stored_generated;
use pgrx::pg_sys::{self, CmdType, EState, ResultRelInfo, TupleTableSlot};

/// Checks an updated row, whose generated columns are computed for that. A frame without destructors.
///
/// # Safety
/// `info` belongs to `estate`; `row` is a whole row of `info`, which `command` is about to store.
#[allow(unsafe_code)]
pub unsafe fn check_updated(
    estate: *mut EState,
    info: *mut ResultRelInfo,
    row: *mut TupleTableSlot,
    command: CmdType::Type,
) {
    // SAFETY: the relation is open, and this frame has nothing to drop.
    unsafe {
        if (*info).ri_WithCheckOptions.is_null() {
            return;
        }
        if has_stored_generated((*info).ri_RelationDesc) {
            raw::ExecComputeStoredGenerated(info, estate, row, command);
        }
        raw::ExecWithCheckOptions(pg_sys::WCOKind::WCO_RLS_UPDATE_CHECK, info, row, estate);
    }
}
