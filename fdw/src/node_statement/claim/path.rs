//! The path and the plan node of a claim.
#![allow(unsafe_code)]

use pg::callback;
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::make_node;
use pg::plan_dependencies::plan_expression;
use pgrx::pg_sys::{
    self, CustomPath, CustomPathMethods, CustomScan, List, Node, NodeTag, Plan, PlannerInfo,
    RangeTblEntry, RelOptInfo,
};

use super::super::path::columns;
use super::callbacks::SCAN_METHODS;
use crate::custom_scan::{Methods, set_only_path};

/// The row estimate of a claim, whatever its limit.
const DEFAULT_ROWS: f64 = 10.0;

static PATH_METHODS: Methods<CustomPathMethods> = Methods(CustomPathMethods {
    CustomName: c"Claim".as_ptr(),
    PlanCustomPath: Some(plan),
    ReparameterizeCustomPathByChild: None,
});

/// Whether an entry stands for a claim. `values_lists` normally belongs to VALUES, and in a subquery is the mark.
pub fn is_in(entry: &RangeTblEntry) -> bool {
    entry.rtekind == pg_sys::RTEKind::RTE_SUBQUERY && !entry.values_lists.is_null()
}

/// Has a claim take the place of what PostgreSQL would read.
///
/// # Safety
/// The pointers are the planner's, for a subquery that stands for a claim.
pub unsafe fn replace_paths(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut RelOptInfo,
    entry: *mut RangeTblEntry,
) {
    // SAFETY: the pointers are the planner's, for a subquery that stands for a claim; new nodes are allocated here.
    unsafe {
        (*rel).rows = DEFAULT_ROWS;
        set_only_path(root, rel, &PATH_METHODS, |custom| {
            custom.path.total_cost = DEFAULT_ROWS;
            custom.custom_private = (*entry).values_lists;
        });
    }
}

/// Turns a claim's path into a plan node; a frame without destructors.
unsafe extern "C-unwind" fn plan(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: *mut CustomPath,
    target_list: *mut List,
    clauses: *mut List,
    _children: *mut List,
) -> *mut Plan {
    // SAFETY: called by the planner with a path of `replace_paths`; new nodes are allocated here.
    unsafe {
        callback(|| {
            let scan: *mut CustomScan = make_node(NodeTag::T_CustomScan);
            let index = (*rel).relid as i32;
            let entry = entry_at((*(*root).parse).rtable, index);
            let values: *mut List =
                cells::<List>((*path).custom_private).last().unwrap_or_default();
            (*scan).custom_exprs = list_of(cells::<Node>(values).map(|it| plan_expression(it)));
            (*scan).scan.plan.targetlist = target_list;
            (*scan).scan.plan.qual = pg_sys::extract_actual_clauses(clauses, false);
            (*scan).flags = (*path).flags;
            (*scan).custom_scan_tlist = columns(index, entry);
            (*scan).custom_private = (*path).custom_private;
            (*scan).methods = &raw const SCAN_METHODS.0;
            Ok(scan.cast())
        })
    }
}
