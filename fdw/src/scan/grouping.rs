//! Grouping and aggregates over a leaf or leaves joined on one node: what of it runs there.
//!
//! Whole (`UPPERREL_GROUP_AGG`): each group of the leaf is a group of the query.
//! Partial (`UPPERREL_PARTIAL_GROUP_AGG`): the leaf returns transition states,
//! and PostgreSQL finalises them here with those of the other leaves. Core asks
//! only if every aggregate can be combined, and its state serialised.
//!
//! The remote target list holds grouping expressions and aggregate calls and
//! nothing else; what the query makes of them is computed here, in the scan's
//! projection.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::{Clause, Clauses};
use pg::lists::cells;
use pg::walk::{Step, walk_expression};
use pgrx::pg_sys::{self, Node, NodeTag};

use super::source::{Source, not_shippable};
use crate::deparse::state_function;
use crate::placement::Placement;
use crate::shippable::{NotShippable, StateForm, is_comparable, is_shippable_grouped, state_form};
use crate::types::is_builtin;

/// The clauses that a query may have whose groups are made elsewhere.
const HANDLED: &[Clause] = &[
    Clause::Aggregate,
    Clause::GroupBy,
    Clause::Having,
    Clause::FunctionalDependency,
    Clause::GroupEntry,
    // PostgreSQL applies these to the finished groups.
    Clause::Window,
    Clause::SetReturning,
    Clause::Distinct,
    Clause::DistinctOn,
    Clause::OrderBy,
    Clause::Limit,
    Clause::WithTies,
    // These are computed apart from the relation.
    Clause::With,
    Clause::RecursiveWith,
    Clause::WritingWith,
    Clause::SubSelect,
];

/// What is sent for a grouped leaf; all expressions are over its source.
pub struct Grouping {
    /// TargetEntries, see `deparse::RemoteQuery`.
    pub target_list: *mut pg_sys::List,
    /// HAVING that is sent.
    pub having: *mut pg_sys::List,
    /// HAVING that stays here.
    pub local_having: *mut pg_sys::List,
    /// Its groups are groups of the query, not parts of them.
    pub is_whole: bool,
}

/// What would be sent, or why nothing is. `having` is the relation's, with its
/// own Vars; null for a partial relation, whose groups are not complete.
///
/// # Safety
/// `root` is being planned, and `target` is over the relations of `source`.
pub unsafe fn grouping(
    root: *mut pg_sys::PlannerInfo,
    source: &Source,
    target: *const pg_sys::PathTarget,
    having: *mut pg_sys::List,
    is_whole: bool,
) -> Result<Grouping, NotShippable> {
    // SAFETY: `root`, its query and `target` belong to the planner and outlive this call.
    unsafe {
        let query = &*(*root).parse;
        let mut made = by_clauses(root, source, target, query.groupClause, having)?;
        if cells::<Node>(made.target_list).count() > pg_sys::MaxTupleAttributeNumber as usize {
            return not_shippable("it has more aggregates than a row can have columns");
        }
        made.is_whole = is_whole;
        Ok(made)
    }
}

/// What would be sent for SELECT DISTINCT, or why nothing is.
///
/// # Safety
/// `root` is being planned, and `target` is over the relations of `source`.
pub unsafe fn distinct(
    root: *mut pg_sys::PlannerInfo,
    source: &Source,
    target: *const pg_sys::PathTarget,
) -> Result<Grouping, NotShippable> {
    // SAFETY: `root`, its query and `target` belong to the planner and outlive this call.
    unsafe { by_clauses(root, source, target, (*(*root).parse).distinctClause, null_mut()) }
}

unsafe fn by_clauses(
    root: *mut pg_sys::PlannerInfo,
    source: &Source,
    target: *const pg_sys::PathTarget,
    clauses: *mut pg_sys::List,
    having: *mut pg_sys::List,
) -> Result<Grouping, NotShippable> {
    // SAFETY: `root`, its query and `target` belong to the planner and outlive this call.
    unsafe {
        let query = &*(*root).parse;
        if !query.groupingSets.is_null() {
            return not_shippable("it has grouping sets");
        }
        if !(*root).rowMarks.is_null() {
            return not_shippable("rows are locked");
        }
        if !Clauses::of_query(query).are_among(HANDLED) {
            return not_shippable(
                "it has a clause that is not known to go with groups of other nodes",
            );
        }
        let relids = source.relids();
        let mut made = Grouping {
            target_list: null_mut(),
            having: null_mut(),
            local_having: null_mut(),
            is_whole: false,
        };
        let mut rest = Vec::new();
        let target = &*target;
        for (i, expression) in cells::<Node>(target.exprs).enumerate() {
            let reference =
                if target.sortgrouprefs.is_null() { 0 } else { *target.sortgrouprefs.add(i) };
            let clause = match reference {
                0 => null_mut(),
                _ => pg_sys::get_sortgroupref_clause_noerr(reference, clauses),
            };
            if clause.is_null() {
                rest.push(expression);
                continue;
            }
            // A bare parameter would be taken for the column when the plan's
            // references are resolved.
            if matches!((*expression).type_, NodeTag::T_Param | NodeTag::T_Const) {
                return not_shippable("it groups by a value that is no column");
            }
            if !is_builtin((*clause).eqop) {
                return not_shippable("it groups by an operator that is not built in");
            }
            // A comparison takes its collation from the expression on the remote server.
            is_comparable(expression, relids, source.placement, false)?;
            let number = pg_sys::list_length(made.target_list) as i16 + 1;
            let entry = pg_sys::makeTargetEntry(expression.cast(), number, null_mut(), false);
            (*entry).ressortgroupref = reference;
            made.target_list = pg_sys::lappend(made.target_list, entry.cast());
        }
        for expression in rest {
            made.add_aggregates(expression, source)?;
        }
        for condition in cells::<Node>(having) {
            let is_sent = is_shippable_grouped(condition, relids, source.placement).is_ok()
                && !has_foreign_vars(condition, made.target_list);
            if is_sent {
                made.having = pg_sys::lappend(made.having, condition.cast());
            } else {
                made.add_aggregates(condition, source)?;
                made.local_having = pg_sys::lappend(made.local_having, condition.cast());
            }
        }
        if made.target_list.is_null() {
            return not_shippable("nothing of it comes from the rows");
        }
        Ok(made)
    }
}

impl Grouping {
    /// Whether an expression can be computed on the remote server from a group: it has no columns but those grouped by
    /// and those in aggregates.
    ///
    /// # Safety
    /// `expression` is a valid expression of the planner.
    pub unsafe fn computes(&self, expression: *mut Node) -> bool {
        // SAFETY: `expression` is valid, and `target_list` holds TargetEntries.
        unsafe { !has_foreign_vars(expression, self.target_list) }
    }

    /// Adds the aggregate calls of an expression to the target list.
    unsafe fn add_aggregates(
        &mut self,
        expression: *mut Node,
        source: &Source,
    ) -> Result<(), NotShippable> {
        // SAFETY: `expression` is valid, and the walker collects only Aggrefs in `found.calls`.
        unsafe {
            let found = parts(expression, self.target_list);
            if found.has_grouping {
                return not_shippable("GROUPING() is computed where the groups are made here");
            }
            if found.has_var {
                // Right only by functional dependence, which the remote server might not be able to prove.
                return not_shippable("it returns a column that it does not group by");
            }
            for call in cells::<pg_sys::Aggref>(found.calls) {
                is_shippable_grouped(call.cast(), source.relids(), source.placement)?;
                let is_partial = (*call).aggsplit != pg_sys::AggSplit::AGGSPLIT_SIMPLE;
                if is_partial && state_form(call)? == StateForm::Marked {
                    if matches!(source.placement, Placement::Server(_)) {
                        return not_shippable("only a node returns the state of an aggregate");
                    }
                    if state_function().is_none() {
                        return not_shippable("the extension here is too old to ask for the state");
                    }
                }
                let calls = pg_sys::lappend(null_mut(), call.cast());
                self.target_list = pg_sys::add_to_flat_tlist(self.target_list, calls);
            }
            Ok(())
        }
    }
}

unsafe fn has_foreign_vars(expression: *mut Node, grouped: *mut pg_sys::List) -> bool {
    // SAFETY: `expression` is valid, and `grouped` holds TargetEntries.
    unsafe { parts(expression, grouped) }.has_var
}

/// What an expression over groups consists of.
struct Parts {
    /// Aggrefs.
    calls: *mut pg_sys::List,
    /// Whether there is a column outside the grouped expressions and the aggregates.
    has_var: bool,
    /// A call of GROUPING(), which only a node that groups can compute.
    has_grouping: bool,
}

/// Takes an expression apart. Those of the TargetEntries `grouped` are taken whole.
unsafe fn parts(expression: *mut Node, grouped: *mut pg_sys::List) -> Parts {
    let mut found = Parts { calls: null_mut(), has_var: false, has_grouping: false };
    // SAFETY: `expression` is valid, and `grouped` holds TargetEntries.
    unsafe {
        walk_expression(expression, |node, tag| {
            match tag {
                NodeTag::T_Aggref => found.calls = pg_sys::lappend(found.calls, node.cast()),
                NodeTag::T_GroupingFunc => found.has_grouping = true,
                _ if !pg_sys::tlist_member(node.cast(), grouped).is_null() => {}
                NodeTag::T_Var | NodeTag::T_PlaceHolderVar => found.has_var = true,
                _ => return Step::Enter,
            }
            if found.has_var || found.has_grouping { Step::Found } else { Step::Skip }
        });
    }
    found
}
