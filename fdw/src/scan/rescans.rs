//! Which scans of a running statement may be asked for their rows again.
//!
//! A statement that writes must see, in every pass, what was there when it
//! began. A portal does that for one pass; a second portal would see what the
//! statement itself has written meanwhile. So such a scan keeps the rows of its
//! first pass, and only such a scan: the rows of a whole table are many.
#![allow(unsafe_code)]

use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, NodeTag};

use crate::placement::Placement;
use crate::shippable::may_run_sub_select;

/// Whether the plan node with this id is below something that rescans it: the inner side of a nested loop, a recursive
/// union, a sub-select.
///
/// # Safety
/// `statement` is the plan of a running statement.
pub unsafe fn may_be_rescanned(statement: *const pg_sys::PlannedStmt, id: i32) -> bool {
    // SAFETY: `statement` is running, and its `subplans` are plans or null.
    unsafe {
        if let Some(is_repeated) = find((*statement).planTree, id, false) {
            return is_repeated;
        }
        cells::<pg_sys::Plan>((*statement).subplans)
            // An alternative that was not taken leaves a hole.
            .filter(|plan| !plan.is_null())
            // A CTE that writes runs once.
            .filter_map(|plan| find(plan, id, !is_a(plan, NodeTag::T_ModifyTable)))
            .next()
            // Not found: a node that this walk does not know is above it.
            .unwrap_or(true)
    }
}

/// Whether the node is repeated, if it is in this tree.
unsafe fn find(plan: *mut pg_sys::Plan, id: i32, is_repeated: bool) -> Option<bool> {
    // SAFETY: a plan tree of the running statement; casts follow the tags.
    unsafe {
        if plan.is_null() {
            return None;
        }
        if (*plan).plan_node_id == id {
            return Some(is_repeated);
        }
        let inner =
            is_repeated || is_a(plan, NodeTag::T_NestLoop) || is_a(plan, NodeTag::T_RecursiveUnion);
        let children = match (*plan.cast::<pg_sys::Node>()).type_ {
            NodeTag::T_Append => (*plan.cast::<pg_sys::Append>()).appendplans,
            NodeTag::T_MergeAppend => (*plan.cast::<pg_sys::MergeAppend>()).mergeplans,
            NodeTag::T_SubqueryScan => {
                return find((*plan.cast::<pg_sys::SubqueryScan>()).subplan, id, is_repeated);
            }
            _ => std::ptr::null_mut(),
        };
        cells::<pg_sys::Plan>(children)
            .find_map(|child| find(child, id, is_repeated))
            .or_else(|| find((*plan).lefttree, id, is_repeated))
            .or_else(|| find((*plan).righttree, id, inner))
    }
}

unsafe fn is_a(plan: *mut pg_sys::Plan, tag: NodeTag) -> bool {
    // SAFETY: every plan begins with its tag.
    unsafe { (*plan.cast::<pg_sys::Node>()).type_ == tag }
}

/// Whether what a statement reads there must not depend on values that come up while it runs: on a foreign server a
/// scan that waits for them sees what the statement has written until then. A node keeps the statement's snapshot.
///
/// # Safety
/// `root` is being planned.
pub unsafe fn must_not_wait(root: *const pg_sys::PlannerInfo, there: Placement) -> bool {
    // SAFETY: `root` and its query belong to the planner and outlive this call.
    matches!(there, Placement::Server(_)) && unsafe { plan_writes(root) }
}

/// Whether the statement that is being planned writes, at whatever level.
///
/// # Safety
/// `root` is being planned.
pub unsafe fn plan_writes(root: *const pg_sys::PlannerInfo) -> bool {
    let mut level = root;
    // SAFETY: `root` is being planned, and each level points to the enclosing one or to null.
    unsafe {
        while !level.is_null() {
            let query = &*(*level).parse;
            if query.commandType != pg_sys::CmdType::CMD_SELECT || query.hasModifyingCTE {
                return true;
            }
            level = (*level).parent_root;
        }
    }
    false
}

/// Whether another part of the statement (a WITH query, or the outermost query) writes to the table that this part
/// changes. A request that is sent later would see those writes, so neither the whole change nor the scan for its rows
/// may be sent late.
///
/// # Safety
/// `root` is being planned.
pub unsafe fn is_written_elsewhere(root: *const pg_sys::PlannerInfo) -> bool {
    // SAFETY: `root` and its parents are being planned. Data-modifying WITH queries belong to the outermost query.
    unsafe {
        let mut top = root;
        while !(*top).parent_root.is_null() {
            top = (*top).parent_root;
        }
        let outermost = (*top).parse.cast_const();
        if !(*outermost).hasModifyingCTE {
            return false;
        }
        let target = target_of((*root).parse);
        cells::<pg_sys::CommonTableExpr>((*outermost).cteList)
            .map(|cte| (*cte).ctequery.cast::<pg_sys::Query>().cast_const())
            .chain([outermost])
            .filter(|part| target_of(*part) == target)
            .count()
            > 1
    }
}

/// The table that a query writes to.
unsafe fn target_of(query: *const pg_sys::Query) -> Option<pg_sys::Oid> {
    // SAFETY: a valid query, whose range table holds its target.
    unsafe {
        let target = (*query).resultRelation;
        (target > 0).then(|| {
            let entry = entry_at((*query).rtable, target);
            (*entry).relid
        })
    }
}

/// Whether an expression holds a value that another part of the plan computes.
///
/// # Safety
/// `expression` is valid or null.
pub unsafe fn waits_for_values(expression: *mut pg_sys::Node) -> bool {
    // SAFETY: `expression` is valid or null.
    unsafe { !pg_sys::pull_paramids(expression.cast()).is_null() }
}

/// Whether an expression that would be sent waits for a value, and must not.
///
/// # Safety
/// `root` is being planned, and `expression` is valid or null.
pub unsafe fn needs_late_value(
    root: *const pg_sys::PlannerInfo,
    there: Placement,
    expression: *mut pg_sys::Node,
) -> bool {
    // SAFETY: `root` is being planned, and `expression` is valid or null.
    unsafe {
        must_not_wait(root, there) && waits_for_values(expression)
            || may_run_sub_select(root, expression)
    }
}
