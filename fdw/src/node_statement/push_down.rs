//! Conditions on a subquery's rows, made conditions of the subquery.
//!
//! PostgreSQL does that while it plans, when the fragments are cut already. What is moved here stays
//! where it was, too: it holds then, and costs little.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::{self, Clause, Clauses};
use pg::lists::cells;
use pgrx::pg_sys::{self, Node, Query, RangeTblEntry};

use super::query_checks::uses_outer_queries;
use crate::router::column_ref::OwnColumn;
use crate::router::security::is_always_there;

/// The clauses of a subquery that let a condition on its result filter its rows or groups instead.
const TAKES_CONDITIONS: &[Clause] = &[
    Clause::With,
    Clause::RecursiveWith,
    Clause::SubSelect,
    Clause::Aggregate,
    Clause::GroupBy,
    Clause::Having,
    Clause::FunctionalDependency,
    Clause::Distinct,
    Clause::OrderBy,
    Clause::RowLocks,
];

/// Copies conditions into the subqueries that they are about.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn push_down(query: *mut Query) {
    // SAFETY: `query` is the caller's own copy.
    unsafe {
        if (*query).jointree.is_null() || (*(*query).jointree).quals.is_null() {
            return;
        }
        // Before PostgreSQL 17 the ON of a MERGE stands there. Rows of the source that fail it are
        // not dropped: they match nothing.
        if (*query).commandType == pg_sys::CmdType::CMD_MERGE && compat::inserts_unmatched(query) {
            return;
        }
        let conditions = pg_sys::make_ands_implicit((*(*query).jointree).quals.cast());
        for (index, entry) in (1..).zip(cells::<RangeTblEntry>((*query).rtable)) {
            if !Clauses::of_entry(&*entry).are_among(&[Clause::Subquery, Clause::Lateral])
                || !is_always_there((*query).jointree.cast(), index as u32)
                || !Clauses::of_query(&*(*entry).subquery).are_among(TAKES_CONDITIONS)
            {
                continue;
            }
            for condition in cells::<Node>(conditions) {
                let condition = compat::without_joins(query, condition);
                if is_about(condition, index, (*entry).subquery) {
                    pgrx::debug2!("rewrite: a condition is copied into a subquery");
                    add(entry, index, condition);
                }
            }
        }
    }
}

/// Whether a condition reads columns of one entry only, such as can be computed before its rows
/// are grouped.
unsafe fn is_about(condition: *mut Node, index: i32, subquery: *const Query) -> bool {
    // SAFETY: an expression of the query around.
    unsafe {
        if pg_sys::checkExprHasSubLink(condition)
            || pg_sys::contain_volatile_functions(condition)
            || uses_outer_queries(condition)
        {
            return false;
        }
        let columns = OwnColumn::all_in(condition);
        !columns.is_empty()
            && columns.into_iter().all(|column| {
                column.entry == index as u32 && column.is_ordinary() && {
                    let number = i32::from(column.number) - 1;
                    let entry: *mut pg_sys::TargetEntry =
                        pg_sys::list_nth((*subquery).targetList, number).cast();
                    let expression: *mut Node = (*entry).expr.cast();
                    !pg_sys::checkExprHasSubLink(expression)
                        && !pg_sys::contain_aggs_of_level(expression, 0)
                        && !pg_sys::contain_volatile_functions(expression)
                }
            })
    }
}

unsafe fn add(entry: *mut RangeTblEntry, index: i32, condition: *mut Node) {
    // SAFETY: the caller's copy; every column has its entry in the target list.
    unsafe {
        let subquery = (*entry).subquery;
        let moved = compat::replace_columns(
            pg_sys::copyObjectImpl(condition.cast()).cast(),
            index,
            entry,
            (*subquery).targetList,
            null_mut(),
        );
        let place = if Clauses::of_query(&*subquery).is_grouped() {
            &raw mut (*subquery).havingQual
        } else {
            &raw mut (*(*subquery).jointree).quals
        };
        *place = pg_sys::make_and_qual(*place, moved);
    }
}
