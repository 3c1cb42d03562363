//! Aggregates that the nodes begin and this one finishes.
//!
//! The planner treats them as ordinary aggregates, and their plan nodes are adjusted afterwards. Meanwhile the calls
//! are marked in their `location` field.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ptr::null_mut;

use pg::lists::cells;
use pg::plans::for_each_plan_node;
use pgrx::pg_sys::{self, AggSplit, Node, NodeTag, Plan};

/// The `location` of a call whose argument is a state.
pub const COMBINED: i32 = -2;
/// The `location` of a call whose result is a state. `aggsplit` cannot mark it: parallel plans split other calls, too.
const BEGUN: i32 = -3;

/// States of parallel workers or partitions are combined, and the result is a state again.
const PASSED_ON: AggSplit::Type =
    AggSplit::AGGSPLIT_INITIAL_SERIAL | AggSplit::AGGSPLIT_FINAL_DESERIAL;

/// Marks a call as one that returns its transition state, which has the type `state`.
pub fn mark_as_begun(call: &mut pg_sys::Aggref, state: pg_sys::Oid) {
    call.aggsplit = AggSplit::AGGSPLIT_INITIAL_SERIAL;
    call.aggtype = if state == pg_sys::INTERNALOID { pg_sys::BYTEAOID } else { state };
    call.location = BEGUN;
}

/// Whether aggregates of a query take states that its fragments return.
///
/// # Safety
/// `query` is valid.
pub unsafe fn has_states(query: *mut pg_sys::Query) -> bool {
    // SAFETY: `query` is valid; the walker needs no context.
    unsafe { pg_sys::query_tree_walker(query, Some(finds_combined), null_mut(), 0) }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn finds_combined(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tag.
    unsafe {
        match (*node).type_ {
            NodeTag::T_Aggref if (*node.cast::<pg_sys::Aggref>()).location == COMBINED => true,
            NodeTag::T_Query => {
                pg_sys::query_tree_walker(node.cast(), Some(finds_combined), context, 0)
            }
            _ => pg_sys::expression_tree_walker(node, Some(finds_combined), context),
        }
    }
}

/// Has the plan's aggregates over fragments take states for their arguments.
///
/// # Safety
/// `planned` is a fresh plan.
pub unsafe fn combine(planned: *mut pg_sys::PlannedStmt) {
    // SAFETY: `planned` is a fresh plan.
    unsafe {
        let mut adjust = |aggregate: *mut pg_sys::Agg| {
            let plan = &(*aggregate).plan;
            if finds_combined(plan.targetlist.cast(), null_mut())
                || finds_combined(plan.qual.cast(), null_mut())
            {
                (*aggregate).aggsplit = AggSplit::AGGSPLIT_FINAL_DESERIAL;
            }
        };
        for_each_aggregate((*planned).planTree, &mut adjust);
        for plan in cells::<Plan>((*planned).subplans) {
            for_each_aggregate(plan, &mut adjust);
        }
    }
}

/// Has the aggregates of a query whose calls are marked as begun return their states. False if the
/// plan has none.
///
/// # Safety
/// `plan` is a fresh plan of such a query.
pub unsafe fn stop_before_final_functions(plan: *mut Plan) -> bool {
    let mut has_any = false;
    // SAFETY: `plan` is a fresh plan of such a query.
    unsafe {
        for_each_aggregate(plan, &mut |aggregate| {
            let calls = (*aggregate).plan.targetlist.cast();
            // Aggregates of subqueries are not marked: each node finishes them.
            if finds_begun(calls, null_mut()) {
                has_any = true;
                (*aggregate).aggsplit = match (*aggregate).aggsplit {
                    AggSplit::AGGSPLIT_FINAL_DESERIAL => PASSED_ON,
                    _ => AggSplit::AGGSPLIT_INITIAL_SERIAL,
                };
                begin_calls(calls, (&raw mut (*aggregate).aggsplit).cast());
            }
        });
    }
    has_any
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn finds_begun(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tag.
    unsafe {
        if (*node).type_ == NodeTag::T_Aggref {
            return (*node.cast::<pg_sys::Aggref>()).location == BEGUN;
        }
        pg_sys::expression_tree_walker(node, Some(finds_begun), context)
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn begin_calls(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tag; the plan is fresh; `context` points to the `aggsplit` of the plan node.
    unsafe {
        if (*node).type_ == NodeTag::T_Aggref {
            (*node.cast::<pg_sys::Aggref>()).aggsplit = *context.cast::<AggSplit::Type>();
            return false;
        }
        pg_sys::expression_tree_walker(node, Some(begin_calls), context)
    }
}

/// Visits the aggregates of a plan, also those below subqueries.
unsafe fn for_each_aggregate(plan: *mut Plan, adjust: &mut dyn FnMut(*mut pg_sys::Agg)) {
    // SAFETY: a valid plan tree; the cast follows the tag.
    unsafe {
        for_each_plan_node(plan, &mut |node| {
            if (*node).type_ == NodeTag::T_Agg {
                adjust(node.cast());
            }
        });
    }
}
