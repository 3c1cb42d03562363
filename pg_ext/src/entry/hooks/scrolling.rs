//! Lets a cursor that is declared with neither SCROLL nor NO SCROLL move backward over a sharded table.
//!
//! PostgreSQL allows that if the plan can. Rows of other nodes are read only once, so they have to be kept. That is done
//! for small results only: a cursor that exports a sharded table must not store all of it on one node.
#![allow(unsafe_code)]

use std::ffi::c_int;

use pg::plans::materialize;
use pgrx::pg_sys::{self, CURSOR_OPT_FAST_PLAN, CURSOR_OPT_NO_SCROLL, CURSOR_OPT_SCROLL};

/// The memory that a kept row needs besides its values, in bytes.
const ROW_OVERHEAD: f64 = 32.0;

/// Whether a statement is planned for such a cursor.
pub fn is_left_open(cursor_options: c_int) -> bool {
    cursor_options as u32 & (CURSOR_OPT_FAST_PLAN | CURSOR_OPT_SCROLL | CURSOR_OPT_NO_SCROLL)
        == CURSOR_OPT_FAST_PLAN
}

/// Has the plan keep its rows if they are expected to fit into `work_mem`.
///
/// # Safety
/// `planned` has just been planned.
pub unsafe fn keep_small_result(planned: &mut pg_sys::PlannedStmt) {
    // SAFETY: the plan is valid, and only this process's main thread writes the setting.
    unsafe {
        let plan = planned.planTree;
        let bytes = (*plan).plan_rows * (f64::from((*plan).plan_width) + ROW_OVERHEAD);
        if planned.commandType == pg_sys::CmdType::CMD_SELECT
            && !planned.hasModifyingCTE
            && planned.rowMarks.is_null()
            && bytes <= f64::from(pg_sys::work_mem) * 1024.0
            && !pg_sys::ExecSupportsBackwardScan(plan)
        {
            planned.planTree = materialize(plan);
        }
    }
}
