//! Outputs of a subquery that nothing reads.
//!
//! PostgreSQL does not compute them, but finds them only when the fragments are cut. The nodes would compute and send
//! their values, and might fail in doing so.

use pg::compat::{Clause, Clauses};
use pg::lists::cells;
use pg::nodes::null_like;
use pgrx::pg_sys::{self, Node, Query, RTEKind, RangeTblEntry, SetOperation, TargetEntry};

use super::claim;
use super::private::Fragment;
use super::query_checks::arms_of;
use super::source::columns_read;
use crate::types::base_type;

/// Makes the outputs of the subqueries in FROM null that `query` does not read.
///
/// # Safety
/// `query` is the caller's own copy.
#[allow(unsafe_code)]
pub unsafe fn clear_unread_outputs(query: *mut Query) {
    // SAFETY: the subqueries of a copy are copies, too.
    unsafe {
        // A set operation names only the columns of its first arm, and reads those of all.
        if !(*query).setOperations.is_null() {
            return;
        }
        for (index, entry) in (1..).zip(cells::<RangeTblEntry>((*query).rtable)) {
            if (*entry).rtekind == RTEKind::RTE_SUBQUERY
                && !Fragment::is_in(entry)
                && !claim::is_in(&*entry)
                && let Some(read) = columns_read(query, index)
            {
                keep_outputs((*entry).subquery, &read);
            }
        }
    }
}

/// Makes those outputs of a SELECT null that are not among `read`, and on which its rows do not depend.
///
/// # Safety
/// `select` is the caller's own copy.
#[allow(unsafe_code)]
pub unsafe fn keep_outputs(select: *mut Query, read: &[i32]) {
    // SAFETY: a target list holds TargetEntry nodes, whose expressions are valid.
    unsafe {
        let (kept, mut unread): (Vec<_>, Vec<_>) = cells::<TargetEntry>((*select).targetList)
            .partition(|output| is_needed(&**output, read));
        if unread.is_empty() {
            return;
        }
        if !(*select).setOperations.is_null() {
            let numbers = Vec::from_iter(kept.iter().map(|output| i32::from((**output).resno)));
            let arms = arms_of(select, |it| it.op == SetOperation::SETOP_UNION && it.all);
            return arms.into_iter().flatten().for_each(|arm| keep_outputs(arm, &numbers));
        }
        // The text of a query without GROUP BY and HAVING shows only by its aggregates that it has a single row.
        let aggregates = |it: &*mut TargetEntry| pg_sys::contain_aggs_of_level(it.cast(), 0);
        let clauses = Clauses::of_query(&*select);
        let is_grouped = [Clause::GroupBy, Clause::GroupingSets, Clause::Having]
            .iter()
            .any(|it| clauses.has(*it));
        if !is_grouped && !kept.iter().any(aggregates) {
            unread.retain(|output| !aggregates(output));
        }
        for output in unread {
            pgrx::debug2!("rewrite: an output that is not read becomes null");
            (*output).expr = null_like((*output).expr.cast()).cast();
        }
    }
}

/// SAFETY: `output` belongs to an analysed query.
#[allow(unsafe_code)]
unsafe fn is_needed(output: &TargetEntry, read: &[i32]) -> bool {
    let value: *mut Node = output.expr.cast();
    // SAFETY: these functions only read the valid expression.
    unsafe {
        let kind = pg_sys::exprType(value);
        read.contains(&output.resno.into())
            || output.resjunk
            || output.ressortgroupref != 0
            || pg_sys::expression_returns_set(value)
            || pg_sys::contain_volatile_functions(value)
            // Another node would check the null against the domain.
            || base_type(kind, -1).0 != kind
    }
}
