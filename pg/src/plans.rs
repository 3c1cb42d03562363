//! Finished plans.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pgrx::pg_sys::{self, NodeTag, Plan, PlannedStmt};

use crate::lists::{cells, ints, list_of};
use crate::nodes::make_node;

/// Visits the nodes of a plan, parents first. Sub-selects and combinations of bitmaps are not entered.
///
/// # Safety
/// `plan` is a valid plan tree, or null.
pub unsafe fn for_each_plan_node(plan: *mut Plan, visit: &mut dyn FnMut(*mut Plan)) {
    if plan.is_null() {
        return;
    }
    visit(plan);
    // SAFETY: a valid plan tree; casts follow the tags.
    unsafe {
        let others = match (*plan).type_ {
            NodeTag::T_Append => (*plan.cast::<pg_sys::Append>()).appendplans,
            NodeTag::T_MergeAppend => (*plan.cast::<pg_sys::MergeAppend>()).mergeplans,
            NodeTag::T_CustomScan => (*plan.cast::<pg_sys::CustomScan>()).custom_plans,
            NodeTag::T_SubqueryScan => {
                for_each_plan_node((*plan.cast::<pg_sys::SubqueryScan>()).subplan, visit);
                null_mut()
            }
            _ => null_mut(),
        };
        for child in cells::<Plan>(others).chain([(*plan).lefttree, (*plan).righttree]) {
            for_each_plan_node(child, visit);
        }
    }
}

/// Makes each plan node depend on the outer values that its InitPlans read.
///
/// PostgreSQL removes an Append over one partition and gives its InitPlans to the child, but not
/// its sets of parameters. The child then does not hear that such a value has changed, and the
/// sub-select keeps its first result.
///
/// # Safety
/// `statement` has just been planned.
pub unsafe fn inherit_init_plan_parameters(statement: *mut PlannedStmt) {
    // SAFETY: the planner's pointers; `plan_id` counts the statement's subplans from 1. The set
    // functions are guarded, and those that are given a set of the plan return a new one.
    unsafe {
        let subplans = (*statement).subplans;
        let mut inherit = |node: *mut Plan| {
            let (mut read, mut set) = (null_mut(), null_mut());
            for init in cells::<pg_sys::SubPlan>((*node).initPlan) {
                let plan = pg_sys::list_nth(subplans, (*init).plan_id - 1).cast::<Plan>();
                read = pg_sys::bms_union(read, (*plan).extParam);
                for parameter in ints((*init).setParam) {
                    set = pg_sys::bms_add_member(set, parameter);
                }
            }
            if !read.is_null() {
                let outer = pg_sys::bms_difference(read, set);
                (*node).extParam = pg_sys::bms_union((*node).extParam, outer);
                (*node).allParam = pg_sys::bms_union((*node).allParam, read);
            }
        };
        for plan in cells::<Plan>(subplans).chain([(*statement).planTree]) {
            for_each_plan_node(plan, &mut inherit);
        }
    }
}

/// Materializes a plan's rows so that a cursor can scroll back.
///
/// # Safety
/// `plan` is the top of a finished plan.
pub unsafe fn materialize(plan: *mut Plan) -> *mut Plan {
    // SAFETY: only nodes that are allocated here are written.
    unsafe {
        let material: *mut pg_sys::Material = make_node(NodeTag::T_Material);
        let top = &raw mut (*material).plan;
        (*top).targetlist = list_of(outputs_of(plan));
        (*top).startup_cost = (*plan).startup_cost;
        (*top).total_cost = (*plan).total_cost;
        (*top).plan_rows = (*plan).plan_rows;
        (*top).plan_width = (*plan).plan_width;
        (*top).lefttree = plan;
        // The nodes below are numbered from 0.
        (*top).plan_node_id = -1;
        top
    }
}

/// New target entries with which the node above a finished plan reads its columns.
///
/// # Safety
/// `plan` is valid, and outlives the result.
pub unsafe fn outputs_of(plan: *mut Plan) -> impl Iterator<Item = *mut pg_sys::TargetEntry> {
    // SAFETY: only the copies are changed.
    unsafe {
        cells::<pg_sys::TargetEntry>((*plan).targetlist).map(|entry| {
            let copy = pg_sys::flatCopyTargetEntry(entry);
            (*copy).expr = pg_sys::makeVarFromTargetEntry(pg_sys::OUTER_VAR, entry).cast();
            copy
        })
    }
}
