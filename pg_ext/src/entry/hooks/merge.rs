//! Checks a MERGE into a sharded table, says when it must write via the parent, and explains why PostgreSQL refuses it
//! beside nodes of an earlier release.
//!
//! Such nodes do not support writes via the parent, and PostgreSQL merges into local partitions only. Its planner leaves
//! out those that the conditions exclude, so only it knows; its report is reworded while it is raised.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::compat::raw;
use pg::lists::{cells, entry_at};
use pg::{Report, syscache};
use pgrx::PgRelation;
use pgrx::prelude::*;

use crate::catalog::ranges;
use crate::tables::via_parent;

/// An entry of the stack of error contexts that rewords the refusal, to be put on it while a MERGE is planned.
pub fn context() -> pg_sys::ErrorContextCallback {
    pg_sys::ErrorContextCallback {
        // SAFETY: only this process's main thread writes the state that is read.
        previous: unsafe { pg_sys::error_context_stack },
        callback: Some(reword),
        arg: std::ptr::null_mut(),
    }
}

/// Whether a query or one of its WITH is a MERGE into a sharded table. Refuses one that PostgreSQL would run wrongly.
///
/// # Safety
/// `query` is valid.
pub unsafe fn check(query: *mut pg_sys::Query) -> Result<bool, Report> {
    // SAFETY: the parts are analysed queries of `query`.
    unsafe {
        let mut merges = via_parent::sharded_writes(query)?;
        merges.retain(|it| (**it).commandType == pg_sys::CmdType::CMD_MERGE);
        merges.iter().try_for_each(|it| check_multiple_assignments(&**it))?;
        Ok(!merges.is_empty())
    }
}

/// PostgreSQL numbers the sub-selects of `SET (…) = (SELECT …)` from 1 in each action, and its planner keeps one for each
/// number. So all actions would assign the values of the last one.
///
/// SAFETY: `merge` is an analysed MERGE.
unsafe fn check_multiple_assignments(merge: &pg_sys::Query) -> Result<(), Report> {
    // SAFETY: the lists hold actions and target entries, of which only such sub-selects are junk.
    let actions = unsafe {
        cells::<pg_sys::MergeAction>(merge.mergeActionList)
            .filter(|it| cells::<pg_sys::TargetEntry>((**it).targetList).any(|it| (*it).resjunk))
            .count()
    };
    match actions {
        0 | 1 => Ok(()),
        _ => Err(Report::not_supported(
            "only one action of a MERGE can have SET (...) = (SELECT ...)",
        )
        .detail("PostgreSQL would assign the values of the last such action in all of them.")
        .hint("In the other actions, assign each column by a sub-select of its own.")),
    }
}

/// Why a MERGE into a sharded table has to write via the parent, as it would fail on the nodes; `None` for any other
/// statement.
///
/// # Safety
/// `query` is valid, and its relations are locked.
pub unsafe fn why_via_parent(query: *mut pg_sys::Query) -> Result<Option<&'static str>, Report> {
    use pg_sys::CmdType::{CMD_INSERT, CMD_MERGE, CMD_NOTHING, CMD_UPDATE};
    // SAFETY: a MERGE has actions and a result relation, whose triggers are read while it is open.
    unsafe {
        if (*query).commandType != CMD_MERGE {
            return Ok(None);
        }
        let actions = || cells::<pg_sys::MergeAction>((*query).mergeActionList).map(|it| &*it);
        // PostgreSQL cannot set this action up for a partition that the condition excludes and an insertion reaches.
        let assigns_sub_select = |action: &pg_sys::MergeAction| {
            action.commandType == CMD_UPDATE
                && pg_sys::checkExprHasSubLink(action.targetList.cast())
        };
        let table = PgRelation::open((*entry_at((*query).rtable, (*query).resultRelation)).relid);
        let fires_here = |action: &pg_sys::MergeAction| {
            action.commandType != CMD_NOTHING
                && fdw::fire_before(table.trigdesc, action.commandType)
        };
        let reason = if actions().any(assigns_sub_select)
            && actions().any(|it| it.commandType == CMD_INSERT)
        {
            "it inserts rows, and updates others by a sub-select"
        } else if actions().any(fires_here) && ranges::has_ranges(table.oid())? {
            "its target has ranges, and BEFORE triggers that fire here"
        } else {
            return Ok(None);
        };
        Ok((!moves_rows_under_triggers(&*query, &table)?).then_some(reason))
    }
}

/// Whether a MERGE may move a row to another range of a table with row triggers for INSERT or DELETE. A write via the
/// parent would not fire these.
///
/// SAFETY: `query` is a valid MERGE into `table`.
unsafe fn moves_rows_under_triggers(
    query: &pg_sys::Query,
    table: &PgRelation,
) -> Result<bool, Report> {
    use pg_sys::CmdType::CMD_UPDATE;
    let Some(column) = ranges::range_column(table.oid())? else { return Ok(false) };
    let number = syscache::column_number(table.oid(), &column);
    // SAFETY: the table is open, and the lists hold actions and target entries.
    unsafe {
        let has_triggers = table.trigdesc.as_ref().is_some_and(|it| {
            it.trig_insert_before_row
                || it.trig_insert_after_row
                || it.trig_delete_before_row
                || it.trig_delete_after_row
        });
        let assigns = cells::<pg_sys::MergeAction>(query.mergeActionList)
            .filter(|action| (**action).commandType == CMD_UPDATE)
            .flat_map(|action| cells::<pg_sys::TargetEntry>((*action).targetList))
            .any(|it| (*it).resno == number);
        Ok(has_triggers && (assigns || fdw::triggers_assign(table.oid(), &[CMD_UPDATE], &[column])))
    }
}

/// Rewords PostgreSQL's refusal while its report is open. A frame without destructors.
unsafe extern "C-unwind" fn reword(_: *mut c_void) {
    // SAFETY: a report is being made; the texts have no format of their own.
    unsafe {
        if raw::geterrcode() == PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED as i32 {
            raw::errmsg(c"cannot execute MERGE on partitions of other nodes".as_ptr());
            raw::errdetail(c"The statement cannot run partition by partition, and a node runs a release before 0.3.0.".as_ptr());
            raw::errhint(c"Upgrade all nodes.".as_ptr());
        }
    }
}
