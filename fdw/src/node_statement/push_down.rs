//! Conditions on a subquery's rows, made conditions of the subquery.
//!
//! PostgreSQL does that while it plans, when the fragments are cut already. What is moved here stays
//! where it was, too: it holds then, and costs little.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::{self, Clause, Clauses};
use pg::lists::cells;
use pg::nodes::type_of;
use pgrx::pg_sys::{
    self, List, Node, Query, RangeTblEntry, SetOperation, SortGroupClause, TargetEntry,
};

use super::filters::filters_of;
use super::query_checks::{arms_of, is_repeatable};
use crate::router::column_ref::OwnColumn;

/// The clauses of a subquery that let a condition on its result filter its rows or groups instead. Some restrict the
/// columns that the condition may read: see [`can_be_tested_early`].
const TAKES_CONDITIONS: &[Clause] = &[
    Clause::With,
    Clause::RecursiveWith,
    Clause::SubSelect,
    Clause::Aggregate,
    Clause::GroupBy,
    Clause::Having,
    Clause::FunctionalDependency,
    Clause::Window,
    Clause::SetReturning,
    Clause::Distinct,
    Clause::DistinctOn,
    Clause::OrderBy,
    Clause::RowLocks,
    Clause::SetOperation,
];

/// Copies conditions into the subqueries that they are about.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn push_down(query: *mut Query) {
    // SAFETY: `query` is the caller's own copy.
    unsafe {
        for (index, entry) in (1..).zip(cells::<RangeTblEntry>((*query).rtable)) {
            let clauses = Clauses::of_entry(&*entry);
            if !clauses.are_among(&[Clause::Subquery, Clause::Lateral, Clause::Barrier]) {
                continue;
            }
            for condition in filters_of(query, index) {
                if !clauses.has(Clause::Barrier) || !pg_sys::contain_leaked_vars(condition) {
                    Filter { entry, index, condition }.add_to((*entry).subquery);
                }
            }
        }
    }
}

/// A condition on the columns of a subquery in FROM.
struct Filter {
    entry: *mut RangeTblEntry,
    index: u32,
    condition: *mut Node,
}

impl Filter {
    /// Adds the condition to the entry's subquery or to an arm of that, unless the result could change.
    ///
    /// SAFETY: `select` is that query, and the caller's own copy.
    unsafe fn add_to(&self, select: *mut Query) {
        // SAFETY: the subquery and each of its arms have an output for every column of the entry.
        unsafe {
            let clauses = Clauses::of_query(&*select);
            let numbers = OwnColumn::numbers_in(self.condition, self.index);
            let output =
                |query: *mut Query, number| &*pg_sys::get_tle_by_resno((*query).targetList, number);
            // An arm's column may be converted to the type and the collation that the condition is for.
            let is_alike = |number| {
                let [(kind, _, collation), (wanted, _, wanted_collation)] =
                    [select, (*self.entry).subquery]
                        .map(|it| type_of(output(it, number).expr.cast()));
                (kind, collation) == (wanted, wanted_collation)
            };
            if !clauses.are_among(TAKES_CONDITIONS)
                || !numbers
                    .iter()
                    .all(|it| is_alike(*it) && can_be_tested_early(&*select, output(select, *it)))
            {
                return;
            }
            if clauses.has(Clause::SetOperation) {
                let arms = arms_of(select, |it| it.op != SetOperation::SETOP_EXCEPT);
                return arms.into_iter().flatten().for_each(|arm| self.add_to(arm));
            }
            pgrx::debug2!("rewrite: a condition is copied into a subquery");
            let moved = compat::replace_columns(
                pg_sys::copyObjectImpl(self.condition.cast()).cast(),
                self.index as i32,
                self.entry,
                (*select).targetList,
                null_mut(),
            );
            let place = match clauses.is_grouped() {
                true => &raw mut (*select).havingQual,
                false => &raw mut (*(*select).jointree).quals,
            };
            *place = pg_sys::make_and_qual(*place, moved);
        }
    }
}

/// Whether an output is known before the rows are grouped, and is the same for all rows of a window or of DISTINCT ON.
///
/// SAFETY: `output` belongs to the valid `select`.
unsafe fn can_be_tested_early(select: &Query, output: &TargetEntry) -> bool {
    // SAFETY: the lists hold what their names say, and the functions only read the expression.
    unsafe {
        let is_among = |keys: *mut List| {
            cells::<SortGroupClause>(keys)
                .any(|key| (*key).tleSortGroupRef == output.ressortgroupref)
        };
        let value: *mut Node = output.expr.cast();
        is_repeatable(value)
            && !pg_sys::contain_aggs_of_level(value, 0)
            && !pg_sys::expression_returns_set(value)
            && (!select.hasDistinctOn || is_among(select.distinctClause))
            && cells::<pg_sys::WindowClause>(select.windowClause)
                .all(|it| is_among((*it).partitionClause))
    }
}
