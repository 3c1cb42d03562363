//! Checks a MERGE into a sharded table, says when it must write via the parent, and explains why PostgreSQL refuses it
//! beside nodes of an earlier release.
//!
//! Such nodes do not support writes via the parent, and PostgreSQL merges into local partitions only. Its planner leaves
//! out those that the conditions exclude, so only it knows; its report is reworded while it is raised.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::compat::raw;
use pg::lists::{cells, entry_at};
use pg::walk::{Step, for_each_query, walk_expression};
use pg::{Report, syscache};
use pgrx::PgRelation;
use pgrx::pg_sys::NodeTag;
use pgrx::prelude::*;

use crate::catalog::ranges;
use crate::tables::references;

/// An entry of the stack of error contexts that rewords the refusal, to be put on it while a MERGE is planned.
pub fn context() -> pg_sys::ErrorContextCallback {
    pg_sys::ErrorContextCallback {
        // SAFETY: only this process's main thread writes the state that is read.
        previous: unsafe { pg_sys::error_context_stack },
        callback: Some(reword),
        arg: std::ptr::null_mut(),
    }
}

/// Whether one of a statement's writes of sharded tables is a MERGE. Refuses one that PostgreSQL would run wrongly.
///
/// # Safety
/// `writes` are analysed queries.
pub unsafe fn check(writes: &[*mut pg_sys::Query]) -> Result<bool, Report> {
    // SAFETY: `writes` are analysed queries.
    unsafe {
        let merges =
            || writes.iter().filter(|it| (***it).commandType == pg_sys::CmdType::CMD_MERGE);
        merges().try_for_each(|it| check_multiple_assignments(&**it))?;
        Ok(merges().next().is_some())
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
/// statement. Refuses one that can run neither way.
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
        let table = PgRelation::open((*entry_at((*query).rtable, (*query).resultRelation)).relid);
        let moves_rows = may_change_range(&*query, &table)?;
        // PostgreSQL cannot set up such an action for a partition that the condition excludes and a new row reaches.
        let lacks_subplan = (moves_rows || actions().any(|it| it.commandType == CMD_INSERT))
            && actions().any(|it| it.commandType == CMD_UPDATE && needs_subplan(query, it));
        // A write via the parent would not fire these triggers for a row that changes its range.
        if moves_rows && pg::relation::entry(&table).trigdesc.as_ref().is_some_and(fires_for_a_move)
        {
            return if lacks_subplan { Err(cannot_move(&table)) } else { Ok(None) };
        }
        let fires_here = |action: &pg_sys::MergeAction| {
            action.commandType != CMD_NOTHING
                && fdw::fire_before(pg::relation::entry(&table).trigdesc, action.commandType)
        };
        Ok(if lacks_subplan {
            Some("it inserts or moves rows, and updates others by a sub-select")
        } else if actions().any(fires_here) && ranges::has_ranges(table.oid())? {
            Some("its target has ranges, and BEFORE triggers that fire here")
        } else if actions().any(fires_here) && references::has_constraint_on_nodes(table.oid())? {
            // The nodes would get the rows one by one, and enforce the constraints after each.
            Some("its target has keys that wait for its end, and BEFORE triggers that fire here")
        } else {
            None
        })
    }
}

/// Whether an action may assign the value of a sub-select that is evaluated for each row. The planner may move one
/// there from the outputs of the source.
///
/// SAFETY: `action` belongs to the analysed `merge`.
unsafe fn needs_subplan(merge: *mut pg_sys::Query, action: &pg_sys::MergeAction) -> bool {
    use pg_sys::SubLinkType::{ALL_SUBLINK, ANY_SUBLINK};
    // SAFETY: the cast follows the node's tag, and target lists and the rows of VALUES are expressions.
    unsafe {
        let has_one = |values: *mut pg_sys::List| {
            walk_expression(values.cast(), |node, tag| {
                let link = (tag == NodeTag::T_SubLink).then(|| &*node.cast::<pg_sys::SubLink>());
                Step::found_if(link.is_some_and(|it| {
                    matches!(it.subLinkType, ANY_SUBLINK | ALL_SUBLINK)
                        || pg_sys::contain_vars_of_level(it.subselect, 1)
                }))
            })
        };
        let mut is_found = has_one(action.targetList);
        for_each_query(merge, |query| {
            is_found |= has_one((*query).targetList)
                || cells::<pg_sys::RangeTblEntry>((*query).rtable)
                    .any(|it| has_one((*it).values_lists));
        });
        is_found
    }
}

/// Whether a MERGE, or a BEFORE trigger of it, may move a row to another range.
///
/// SAFETY: `query` is a valid MERGE into `table`.
unsafe fn may_change_range(query: &pg_sys::Query, table: &PgRelation) -> Result<bool, Report> {
    use pg_sys::CmdType::CMD_UPDATE;
    let Some(column) = ranges::range_column(table.oid())? else { return Ok(false) };
    let number = syscache::column_number(table.oid(), &column);
    // SAFETY: the table is open, and the lists hold actions and target entries.
    unsafe {
        let assigns = cells::<pg_sys::MergeAction>(query.mergeActionList)
            .filter(|action| (**action).commandType == CMD_UPDATE)
            .flat_map(|action| cells::<pg_sys::TargetEntry>((*action).targetList))
            .any(|it| (*it).resno == number);
        Ok(assigns || fdw::triggers_assign(table.oid(), &[CMD_UPDATE], &[column]))
    }
}

/// Whether there are row triggers for INSERT or DELETE, which fire for a row that changes its range.
fn fires_for_a_move(triggers: &pg_sys::TriggerDesc) -> bool {
    triggers.trig_insert_before_row
        || triggers.trig_insert_after_row
        || triggers.trig_delete_before_row
        || triggers.trig_delete_after_row
}

fn cannot_move(table: &PgRelation) -> Report {
    Report::not_supported(format!(
        "MERGE with this sub-select cannot change the range of a row of table \"{}\"",
        table.name()
    ))
    .detail("The table has row triggers for INSERT or DELETE, and the sub-select is evaluated for each row.")
    .hint("Use UPDATE to change the column of the ranges.")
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
