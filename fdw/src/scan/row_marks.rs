//! When the rows of SELECT … FOR UPDATE and its like are locked.
//!
//! If all rows that a scan reads are returned, the scan locks them as it reads: no further
//! message. If a LIMIT, a join, a sub-select or a volatile function leaves some out, or a cursor
//! returns them while other statements change them, the scan reads without locks and
//! PostgreSQL's LockRows has each row locked that is returned (`modify::row_locker`), at the
//! cost of a round trip for each. PostgreSQL asks before there are paths to look at, and
//! does not say for which query; so that is decided once for the whole statement.
#![allow(unsafe_code)]

use std::cell::Cell;

use pg::callback;
use pg::lists::cells;
use pg::walk::{Step, walk_tree};
use pgrx::pg_sys::{self, LockClauseStrength, Node, NodeTag, RowMarkType};

use super::plan::row_lock;
use crate::placement::Placement;
use crate::types::is_builtin;

thread_local! {
    /// Whether the statement that is being planned locks rows when they are returned, and not when they are read.
    static LOCKS_LATE: Cell<bool> = const { Cell::new(false) };
}

/// Decides when a statement that is about to be planned locks its rows. Returns the previous decision, because planning
/// can be nested.
///
/// # Safety
/// `query` is valid.
pub unsafe fn choose_row_locks(query: *mut pg_sys::Query, cursor_options: i32) -> bool {
    let mut found = Found { locks: false, leaves_rows_out: is_for_cursor(cursor_options) };
    // SAFETY: `query` is valid.
    unsafe { walk_tree(query.cast(), |node, tag| find_row_locks(node, tag, &mut found)) };
    // SAFETY: `query` is valid. A function on any level of the statement may change rows that are still to come.
    let calls_volatile = || unsafe { pg_sys::contain_volatile_functions(query.cast()) };
    LOCKS_LATE.replace(found.locks && (found.leaves_rows_out || calls_volatile()))
}

/// Whether a statement is planned for a cursor that was declared or opened as such, or for a FOR loop of PL/pgSQL.
pub fn is_for_cursor(cursor_options: i32) -> bool {
    let has = |option: u32| cursor_options as u32 & option != 0;
    // PL/pgSQL allows parallel plans for the queries that it runs to their end.
    has(pg_sys::CURSOR_OPT_FAST_PLAN)
        || has(pg_sys::CURSOR_OPT_NO_SCROLL) && !has(pg_sys::CURSOR_OPT_PARALLEL_OK)
}

/// Restores the decision of [`choose_row_locks`] for the enclosing statement.
pub fn restore_row_locks(locks_late: bool) {
    LOCKS_LATE.set(locks_late);
}

struct Found {
    locks: bool,
    leaves_rows_out: bool,
}

unsafe fn find_row_locks(node: *mut Node, tag: NodeTag, found: &mut Found) -> Step {
    // SAFETY: casts follow the tag.
    unsafe {
        // The planner may put the query of such a function, with its locks and its LIMIT, in place of the call.
        if tag == NodeTag::T_FuncExpr
            && let call = &*node.cast::<pg_sys::FuncExpr>()
            && call.funcretset
            && !is_builtin(call.funcid)
        {
            *found = Found { locks: true, leaves_rows_out: true };
        }
        if tag != NodeTag::T_Query {
            return Step::Enter;
        }
        let query = &*node.cast::<pg_sys::Query>();
        found.locks |= !query.rowMarks.is_null();
        let is_one_relation = query.jointree.as_ref().is_none_or(|from| {
            let mut items = cells::<Node>(from.fromlist);
            let first = items.next();
            items.next().is_none() && first.is_none_or(|i| (*i).type_ == NodeTag::T_RangeTblRef)
        });
        found.leaves_rows_out |= !query.limitCount.is_null()
            || !query.limitOffset.is_null()
            || (!query.rowMarks.is_null() && (query.hasSubLinks || !is_one_relation));
        Step::Enter
    }
}

/// GetForeignRowMarkType. A frame without destructors.
pub unsafe extern "C-unwind" fn row_mark_type(
    rte: *mut pg_sys::RangeTblEntry,
    strength: LockClauseStrength::Type,
) -> RowMarkType::Type {
    if strength == LockClauseStrength::LCS_NONE || !LOCKS_LATE.get() {
        return RowMarkType::ROW_MARK_COPY;
    }
    // SAFETY: called by the planner with a foreign table's entry; this frame has no destructors.
    let is_on_node =
        unsafe { callback(|| Ok(matches!(Placement::of((*rte).relid)?, Placement::Node(_)))) };
    match strength {
        _ if !is_on_node => RowMarkType::ROW_MARK_COPY,
        LockClauseStrength::LCS_FORKEYSHARE => RowMarkType::ROW_MARK_KEYSHARE,
        LockClauseStrength::LCS_FORSHARE => RowMarkType::ROW_MARK_SHARE,
        LockClauseStrength::LCS_FORNOKEYUPDATE => RowMarkType::ROW_MARK_NOKEYEXCLUSIVE,
        _ => RowMarkType::ROW_MARK_EXCLUSIVE,
    }
}

/// Whether the rows of a relation are locked in the order in which they come, now or when
/// they are returned or changed. Two statements that lock the same rows must go through them
/// in the same order, or they may wait for each other.
///
/// # Safety
/// `rel` is a relation of `root`, which is being planned.
pub unsafe fn locks_in_scan_order(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    placement: Placement,
) -> bool {
    // SAFETY: `root` and `rel` belong to the planner and outlive this call.
    unsafe {
        row_lock(root, rel, placement).is_some()
            || pg_sys::bms_is_member((*rel).relid as i32, (*root).all_result_relids)
            || cells::<pg_sys::PlanRowMark>((*root).rowMarks).any(|mark| {
                (*mark).rti == (*rel).relid
                    && (*mark).strength != LockClauseStrength::LCS_NONE
                    && (*mark).waitPolicy == pg_sys::LockWaitPolicy::LockWaitBlock
            })
    }
}
