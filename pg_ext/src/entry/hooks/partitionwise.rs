//! `enable_partitionwise_aggregate` and `enable_partitionwise_join`, on for the
//! length of one planning.
//!
//! The variables behind the settings are written directly: a nest level of
//! settings costs every statement several walks over all of them. What an error
//! in planning leaves behind is put right when its (sub)transaction aborts,
//! which is before anything else is planned.

use std::cell::RefCell;

use fdw::router::under_relabelling;
use pg::lists::cells;
use pg::transaction;
use pg::transaction::Subtransaction;
use pg::walk::{Step, walk_expression};
use pgrx::prelude::*;

use crate::node::session_kind::is_node_session;

static mut PREVIOUS: pg_sys::set_rel_pathlist_hook_type = None;

/// What was in force before a planning began.
#[derive(Clone, Copy)]
struct Before {
    /// The transaction nesting level at which the planning began.
    nest_level: i32,
    aggregate: bool,
    join: bool,
}

thread_local! {
    /// Plannings under way, the outermost first: one may run another.
    static UNDER_WAY: RefCell<Vec<Before>> = const { RefCell::new(Vec::new()) };
}

#[allow(unsafe_code)]
pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::set_rel_pathlist_hook;
        pg_sys::set_rel_pathlist_hook = Some(check_key);
    }
}

/// Keeps PostgreSQL from partitionwise plans that it gets wrong. This runs when subqueries and functions are inlined. A
/// frame without destructors.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn check_key(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    index: pg_sys::Index,
    entry: *mut pg_sys::RangeTblEntry,
) {
    // SAFETY: the planner's own pointers; `switch_back` restores the variable.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(root, rel, index, entry);
        }
        let is_switched_on = !UNDER_WAY.with_borrow(Vec::is_empty);
        if (*rel).consider_partitionwise_join
            && (is_switched_on || is_node_session())
            && pg::callback(|| Ok(is_in_shared_sort_key(&*root, &*rel)))
        {
            (*rel).consider_partitionwise_join = false;
        }
        if (*rel).nparts <= 0 || !is_switched_on {
            return;
        }
        let query = &*(*root).parse;
        if pg::callback(|| Ok(groups_by_another_equality(query) || groups_whole_row(query, &*rel)))
        {
            pg_sys::enable_partitionwise_aggregate = false;
        }
        if !(*root).join_info_list.is_null() && pg::callback(|| Ok(has_nonstrict_key(&*rel))) {
            (*rel).consider_partitionwise_join = false;
        }
    }
}

/// Whether rows may be sorted by an expression over `rel` and a second table, while a third one is partitioned.
/// PostgreSQL records such an expression for a partition of `rel`, and again for its join with a partition of the third
/// table. It may then equate the copies, which drops the rows for which the expression is null, and fails for an
/// aggregate or a set.
///
/// SAFETY: `rel` is a table of `root`, which is being planned.
#[allow(unsafe_code)]
unsafe fn is_in_shared_sort_key(root: &pg_sys::PlannerInfo, rel: &pg_sys::RelOptInfo) -> bool {
    // SAFETY: the array has a relation or null for each entry, and the lists hold what their names say.
    unsafe {
        let all =
            std::slice::from_raw_parts(root.simple_rel_array, root.simple_rel_array_size as usize);
        let others = || {
            all.iter()
                .filter_map(|it| it.as_ref())
                .filter(|it| it.reloptkind == pg_sys::RelOptKind::RELOPT_BASEREL)
                .filter(|it| it.relid != rel.relid)
        };
        // A class with sources comes from equalities, which reject nulls anyway.
        let is_shared_key = |class: &pg_sys::EquivalenceClass| {
            let reads =
                |table: &pg_sys::RelOptInfo| pg_sys::bms_overlap(class.ec_relids, table.relids);
            let has_third = |second: &pg_sys::RelOptInfo| {
                others().any(|it| it.nparts > 0 && it.relid != second.relid)
            };
            class.ec_sources.is_null()
                && reads(rel)
                && others().any(|it| reads(it) && has_third(it))
        };
        cells::<pg_sys::EquivalenceClass>(root.eq_classes).any(|it| is_shared_key(&*it))
    }
}

/// PostgreSQL assumes that the key of a row which an outer join fills with nulls is null, and matches nothing in a further join.
///
/// SAFETY: `rel` is a partitioned table that is being planned.
#[allow(unsafe_code)]
unsafe fn has_nonstrict_key(rel: &pg_sys::RelOptInfo) -> bool {
    // SAFETY: a partitioned table has a list of expressions for each column of its key.
    unsafe {
        let keys = std::slice::from_raw_parts(rel.partexprs, (*rel.part_scheme).partnatts as usize);
        keys.iter().any(|key| pg_sys::contain_nonstrict_functions(key.cast()))
    }
}

/// PostgreSQL finishes groups in each partition if they have its key, also under a cast like that of `text` to `citext`,
/// which makes keys of different partitions equal.
///
/// SAFETY: `query` is being planned.
#[allow(unsafe_code)]
unsafe fn groups_by_another_equality(query: &pg_sys::Query) -> bool {
    // SAFETY: each clause refers to an entry of the target list.
    unsafe {
        cells::<pg_sys::SortGroupClause>(query.groupClause).any(|clause| {
            let key = pg_sys::get_sortgroupclause_expr(clause, query.targetList);
            let source = under_relabelling(key);
            source != key
                && fdw::equality_operator(pg_sys::exprType(source)) != Some((*clause).eqop)
        })
    }
}

/// Whether the whole row of `rel` is used outside of the aggregates of a query with GROUP BY. PostgreSQL then looks for a
/// partition's own row type among the columns of its partial groups, which have that of the parent.
///
/// SAFETY: `rel` is a table of `query`, which is being planned.
#[allow(unsafe_code)]
unsafe fn groups_whole_row(query: &pg_sys::Query, rel: &pg_sys::RelOptInfo) -> bool {
    // SAFETY: both parts are null or valid expressions, and the cast follows the tag.
    unsafe {
        let is_whole_row = |node: *mut pg_sys::Node, tag| match tag {
            pg_sys::NodeTag::T_Aggref => Step::Skip,
            pg_sys::NodeTag::T_Var => {
                let var = &*node.cast::<pg_sys::Var>();
                Step::found_if(var.varattno == 0 && pg_sys::bms_is_member(var.varno, rel.relids))
            }
            _ => Step::Enter,
        };
        !query.groupClause.is_null()
            && [query.targetList.cast(), query.havingQual]
                .into_iter()
                .any(|part| walk_expression(part, is_whole_row))
    }
}

/// Switches both settings on; to be followed by [`switch_back`].
#[allow(unsafe_code)]
pub fn switch_on() {
    // SAFETY: only this backend's main thread uses the variables behind settings.
    unsafe {
        let before = Before {
            nest_level: pg_sys::GetCurrentTransactionNestLevel(),
            aggregate: pg_sys::enable_partitionwise_aggregate,
            join: pg_sys::enable_partitionwise_join,
        };
        UNDER_WAY.with_borrow_mut(|plannings| plannings.push(before));
        pg_sys::enable_partitionwise_aggregate = true;
        pg_sys::enable_partitionwise_join = true;
    }
}

/// Ends what the last [`switch_on`] began. Raises no error.
pub fn switch_back() {
    restore(UNDER_WAY.with_borrow_mut(Vec::pop));
}

#[allow(unsafe_code)]
fn restore(before: Option<Before>) {
    if let Some(before) = before {
        // SAFETY: only this backend's main thread uses the variables behind settings.
        unsafe {
            pg_sys::enable_partitionwise_aggregate = before.aggregate;
            pg_sys::enable_partitionwise_join = before.join;
        }
    }
}

/// Ends all plannings that began at this nest level of transactions or deeper.
fn abort_plannings(nest_level: i32) {
    restore(UNDER_WAY.with_borrow_mut(|plannings| {
        let first = plannings.iter().position(|planning| planning.nest_level >= nest_level)?;
        plannings.drain(first..).next()
    }));
}

pub fn at_transaction(event: pg_sys::XactEvent::Type) {
    if event == pg_sys::XactEvent::XACT_EVENT_ABORT {
        abort_plannings(0);
    }
}

pub fn at_subtransaction(event: pg_sys::SubXactEvent::Type, _: Subtransaction) {
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        abort_plannings(transaction::nest_level());
    }
}
