//! When the node of a scan or a direct modification takes the statement's snapshot.
//!
//! PostgreSQL takes it before the statement runs. A node that takes it later would show what the statement's own
//! triggers have written, and what was committed while the statement waited for a lock elsewhere.
#![allow(unsafe_code)]

use pg::lists::cells;
use pgrx::pg_sys::{self, CmdType, PlannedStmt};

use crate::session::calls_functions;

/// The latest moment at which the snapshot may be taken.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    /// With the scan's own request.
    WhenAsked,
    /// Before anything is written on that node.
    BeforeWrites,
    /// Before the statement runs, which costs a round trip.
    First,
}

/// The timing for a scan.
///
/// # Safety
/// `node` is being initialised by the executor.
pub unsafe fn snapshot_timing(node: *mut pg_sys::ForeignScanState) -> Timing {
    // SAFETY: the executor has its state and plan by then, and the result relations, which it makes before their
    // scans. The root of a partition is open, and the description of its triggers is null or valid.
    unsafe {
        let estate = &*(*node).ss.ps.state;
        let statement = &*estate.es_plannedstmt;
        // Checking a changed row again reads no relation.
        if !estate.es_epq_active.is_null() {
            return Timing::WhenAsked;
        }
        let Some(target) = (*node).resultRelInfo.as_ref() else {
            let own = (*(*node).ss.ps.plan.cast::<pg_sys::Scan>()).scanrelid;
            let waits_elsewhere = awaited_locks(statement).any(|entry| entry != own);
            return if waits_elsewhere { Timing::First } else { Timing::WhenAsked };
        };
        let root = target.ri_RootResultRelInfo.as_ref().unwrap_or(target);
        let fires_first = root
            .ri_TrigDesc
            .as_ref()
            .is_some_and(|it| it.trig_update_before_statement || it.trig_delete_before_statement);
        let may_wait_first = fires_first
            || pg_sys::list_length(statement.resultRelations) > 1
            || awaited_locks(statement).next().is_some()
            || calls_functions(statement);
        // The action of a foreign key runs when the request of another part ends. With the older snapshot, a row
        // that it has changed would count as changed by a trigger, which is an error.
        let may_meet_actions = || {
            writing_parts(statement) > 1
                && !pg_sys::RelationGetFKeyList(root.ri_RelationDesc).is_null()
        };
        match may_wait_first {
            false => Timing::WhenAsked,
            true if may_meet_actions() => Timing::BeforeWrites,
            true => Timing::First,
        }
    }
}

/// The range table entries in which the statement may wait for the lock of a row that it reads.
fn awaited_locks(statement: &PlannedStmt) -> impl Iterator<Item = pg_sys::Index> {
    // SAFETY: this list of a plan holds PlanRowMarks.
    let marks = unsafe { cells::<pg_sys::PlanRowMark>(statement.rowMarks).map(|mark| &*mark) };
    let awaited = marks.filter(|mark| {
        !mark.isParent
            && mark.strength != pg_sys::LockClauseStrength::LCS_NONE
            && mark.waitPolicy == pg_sys::LockWaitPolicy::LockWaitBlock
    });
    awaited.map(|mark| mark.rti)
}

/// How many of the statement and its WITH queries write.
fn writing_parts(statement: &PlannedStmt) -> usize {
    // SAFETY: this list of a plan holds plans, and null for an alternative that was not taken.
    let plans =
        unsafe { cells::<pg_sys::Plan>(statement.subplans).filter_map(|plan| plan.as_ref()) };
    let in_with = plans.filter(|plan| plan.type_ == pg_sys::NodeTag::T_ModifyTable).count();
    in_with + usize::from(statement.commandType != CmdType::CMD_SELECT)
}
