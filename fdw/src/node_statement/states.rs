//! Aggregates that the nodes begin and this one finishes.
//!
//! The planner treats them as ordinary aggregates, and their plan nodes are adjusted afterwards. Meanwhile the calls
//! are marked in their `location` field.
#![allow(unsafe_code)]

use pg::lists::cells;
use pg::plans::for_each_plan_node;
use pg::walk::{Step, walk_expression, walk_tree};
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
    // SAFETY: `query` is valid.
    unsafe { finds_combined(query.cast()) }
}

unsafe fn finds_combined(node: *mut Node) -> bool {
    // SAFETY: `node` is null or valid, and casts follow the tags.
    unsafe {
        walk_tree(node, |node, tag| match tag {
            NodeTag::T_Aggref if (*node.cast::<pg_sys::Aggref>()).location == COMBINED => {
                Step::Found
            }
            _ => Step::Enter,
        })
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
            if finds_combined(plan.targetlist.cast()) || finds_combined(plan.qual.cast()) {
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
            if finds_begun(calls) {
                has_any = true;
                (*aggregate).aggsplit = match (*aggregate).aggsplit {
                    AggSplit::AGGSPLIT_FINAL_DESERIAL => PASSED_ON,
                    _ => AggSplit::AGGSPLIT_INITIAL_SERIAL,
                };
                walk_expression(calls, |node, tag| match tag {
                    NodeTag::T_Aggref => {
                        (*node.cast::<pg_sys::Aggref>()).aggsplit = (*aggregate).aggsplit;
                        Step::Skip
                    }
                    _ => Step::Enter,
                });
            }
        });
    }
    has_any
}

unsafe fn finds_begun(node: *mut Node) -> bool {
    // SAFETY: `node` is null or valid, and casts follow the tags.
    unsafe {
        walk_expression(node, |node, tag| match tag {
            NodeTag::T_Aggref if (*node.cast::<pg_sys::Aggref>()).location == BEGUN => Step::Found,
            NodeTag::T_Aggref => Step::Skip,
            _ => Step::Enter,
        })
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
