//! Where a node sorts to return each row once.
//!
//! PostgreSQL takes a comparison of two integers for as dear as any other, and so prefers to hash. With
//! more groups than the processor's cache holds, a sort of integers takes half the time.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::callback;
use pg::lists::{cells, list_of};
use pgrx::pg_sys::{
    self, AggPath, AggStrategy, NodeTag, Path, PlannerInfo, RelOptInfo, UpperRelationKind,
};

use super::own_partitions;

/// From so many groups on sorting is faster: by measurements with 1000 to 300,000 groups in 700,000 rows.
const MANY: f64 = 50_000.0;

static mut PREVIOUS: pg_sys::create_upper_paths_hook_type = None;

pub fn init() {
    // SAFETY: as for every hook, set before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::create_upper_paths_hook;
        pg_sys::create_upper_paths_hook = Some(choose);
    }
}

/// A plain-old frame.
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

/// Keeps only paths that sort, of many values of one column that are compared as numbers. Those of
/// parallel workers can all go: there are others.
unsafe fn leave_out_hashed(rel: *mut RelOptInfo, is_partial: bool) {
    // SAFETY: the planner's relation, with its paths; casts follow the tags; guarded.
    unsafe {
        let is_hashed = |path: *mut Path| {
            let grouped: *mut AggPath = path.cast();
            (*path).type_ == NodeTag::T_AggPath
                && (*grouped).aggstrategy == AggStrategy::AGG_HASHED
                && (*grouped).numGroups >= MANY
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
    // SAFETY: a valid target; a guarded look-up.
    unsafe {
        let mut columns = cells::<pg_sys::Node>((*target).exprs);
        match (columns.next(), columns.next()) {
            (Some(column), None) => pg_sys::get_typbyval(pg_sys::exprType(column)),
            _ => false,
        }
    }
}
