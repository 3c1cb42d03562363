//! Makes a node sort rather than hash for some DISTINCT queries.
//!
//! PostgreSQL costs a comparison of two integers like any other, and so prefers to hash. With more groups than the
//! processor's cache holds, a sort of integers takes half the time.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::callback;
use pg::lists::{cells, list_of};
use pgrx::pg_sys::{
    self, AggPath, AggStrategy, NodeTag, Path, PlannerInfo, RelOptInfo, UpperRelationKind,
};

use super::own_partitions;

/// The number of groups from which sorting is faster, measured with 1000 to 300,000 groups in 700,000 rows.
const MIN_SORTED_GROUPS: f64 = 50_000.0;

static mut PREVIOUS: pg_sys::create_upper_paths_hook_type = None;

pub fn init() {
    // SAFETY: the hook is set at load, before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::create_upper_paths_hook;
        pg_sys::create_upper_paths_hook = Some(choose);
    }
}

/// The `create_upper_paths` hook; a frame without destructors.
unsafe extern "C-unwind" fn choose(
    root: *mut PlannerInfo,
    stage: UpperRelationKind::Type,
    input: *mut RelOptInfo,
    output: *mut RelOptInfo,
    extra: *mut c_void,
) {
    // SAFETY: called by the planner with its own pointers; no destructor is live here.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(root, stage, input, output, extra);
        }
        let is_partial = stage == UpperRelationKind::UPPERREL_PARTIAL_DISTINCT;
        if (is_partial || stage == UpperRelationKind::UPPERREL_DISTINCT)
            && own_partitions::is_planned_for(root)
        {
            callback(|| {
                leave_out_hashed(output, is_partial);
                Ok(())
            });
        }
    }
}

/// Removes the paths that hash many values of one by-value column. All partial paths may go, since others remain.
unsafe fn leave_out_hashed(rel: *mut RelOptInfo, is_partial: bool) {
    // SAFETY: the planner's relation, with its paths; casts follow the tags.
    unsafe {
        let is_hashed = |path: *mut Path| {
            let grouped: *mut AggPath = path.cast();
            (*path).type_ == NodeTag::T_AggPath
                && (*grouped).aggstrategy == AggStrategy::AGG_HASHED
                && (*grouped).numGroups >= MIN_SORTED_GROUPS
                && is_number((*path).pathtarget)
        };
        let paths =
            if is_partial { &raw mut (*rel).partial_pathlist } else { &raw mut (*rel).pathlist };
        let sorted: Vec<_> = cells::<Path>(*paths).filter(|path| !is_hashed(*path)).collect();
        if is_partial || !sorted.is_empty() {
            *paths = list_of(sorted);
        }
    }
}

/// Whether rows have one column, of a type that fits in a register.
unsafe fn is_number(target: *const pg_sys::PathTarget) -> bool {
    // SAFETY: a valid target; a guarded lookup.
    unsafe {
        let mut columns = cells::<pg_sys::Node>((*target).exprs);
        match (columns.next(), columns.next()) {
            (Some(column), None) => pg_sys::get_typbyval(pg_sys::exprType(column)),
            _ => false,
        }
    }
}
