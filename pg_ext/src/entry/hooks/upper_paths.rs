//! create_upper_paths_hook: gives a write via the parent its result relation.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, PlannerInfo, RelOptInfo, UpperRelationKind};

use crate::tables::via_parent;

static mut PREVIOUS: pg_sys::create_upper_paths_hook_type = None;

pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::create_upper_paths_hook;
        pg_sys::create_upper_paths_hook = Some(change_paths);
    }
}

unsafe extern "C-unwind" fn change_paths(
    root: *mut PlannerInfo,
    stage: UpperRelationKind::Type,
    input: *mut RelOptInfo,
    output: *mut RelOptInfo,
    extra: *mut std::ffi::c_void,
) {
    // SAFETY: PostgreSQL passes valid arguments to its hook, and this frame has no destructors.
    unsafe {
        if stage == UpperRelationKind::UPPERREL_FINAL {
            via_parent::choose_parent(root, output);
        }
        if let Some(previous) = PREVIOUS {
            previous(root, stage, input, output, extra);
        }
    }
}
