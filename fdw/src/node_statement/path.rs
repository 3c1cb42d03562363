//! The path and the plan of a fragment: this node's share, planned by PostgreSQL as a subquery, with
//! a node on top that adds the rows of the other nodes.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::lists::{cells, entry_at};
use pg::nodes::{make_node, null_like};
use pg::plan_dependencies::plan_expression;
use pg::{Error, callback};
use pgrx::pg_sys::{
    self, CustomPath, CustomPathMethods, CustomScan, List, Node, NodeTag, Path, Plan, PlannerInfo,
    RangeTblEntry, RelOptInfo, SubqueryScanPath,
};

use super::callbacks::SCAN_METHODS;
use super::lift::shown;
use super::private::Fragment;
use super::states::stop_before_final_functions;
use super::tables::partitions;
use crate::custom_scan::{Methods, set_only_path};

/// What it costs to have a node begin, in PostgreSQL's units: as much as to read some pages.
const REQUEST_COST: f64 = 10.0;
/// The cost of transferring a row, as a multiple of `cpu_tuple_cost`.
const TRANSFER: f64 = 3.0;

static PATH_METHODS: Methods<CustomPathMethods> = Methods(CustomPathMethods {
    CustomName: c"Nodes".as_ptr(),
    PlanCustomPath: Some(plan),
    ReparameterizeCustomPathByChild: None,
});

/// Replaces the paths of a fragment's subquery with one that adds the rows of the other nodes.
pub unsafe fn replace_paths(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    entry: *mut RangeTblEntry,
) -> Result<(), Error> {
    // SAFETY: the planner's pointers outlive this call; new nodes are allocated here.
    unsafe {
        let fragment = Fragment::from_list((*entry).functions);
        let (own, all) = partitions(&fragment)?;
        // Partitions are alike, so the other nodes' shares can be estimated from this node's.
        let share = all / own.max(1.0);
        let here = match pg_sys::is_dummy_rel(rel) {
            true => None,
            false => cells::<Path>((*rel).pathlist).min_by(|a, b| {
                let cost = |path: *mut Path| (*path).total_cost;
                cost(*a).total_cmp(&cost(*b))
            }),
        };
        // Each value of the distribution columns is in one partition, which is found when the
        // statement runs: a plan that is kept costs no more than one for the values at hand.
        let split =
            if fragment.key.is_empty() { 1.0 } else { here.map_or(1.0, |path| parts(path)) };
        let rows = here.map_or(0.0, |path| (*path).rows / split);
        let is_one = fragment.returns_one_row(entry);
        let share = if fragment.key.is_empty() { share } else { 1.0 };
        (*rel).rows = if is_one { all.min(3.0) } else { pg_sys::clamp_row_est(rows * share) };
        let transfer = TRANSFER * pg_sys::cpu_tuple_cost * ((*rel).rows - rows).max(0.0);
        // All nodes work at the same time.
        let (startup, total) = here
            .map_or((0.0, 0.0), |path| ((*path).startup_cost / split, (*path).total_cost / split));
        set_only_path(root, rel, &PATH_METHODS, |custom| {
            custom.path.startup_cost = startup + REQUEST_COST;
            custom.path.total_cost = total + REQUEST_COST + transfer;
            custom.custom_private = (*entry).functions;
            // A share that depends on sources is planned when their values are known.
            if let Some(here) = here.filter(|_| fragment.here.is_null()) {
                // With all columns, read or not, so that rows of all nodes are alike.
                let whole: *mut SubqueryScanPath = make_node(NodeTag::T_SubqueryScanPath);
                *whole = std::ptr::read(here.cast::<SubqueryScanPath>());
                let columns = columns((*rel).relid as i32, entry);
                (*whole).path.pathtarget = pg_sys::make_pathtarget_from_tlist(columns);
                custom.custom_paths = pg_sys::lappend(null_mut(), whole.cast());
            }
        });
        Ok(())
    }
}

/// How many partitions a path reads, where that can be told.
unsafe fn parts(path: *mut Path) -> f64 {
    let mut path = path;
    // SAFETY: a valid path; casts follow the tags.
    unsafe {
        loop {
            path = match (*path).type_ {
                NodeTag::T_SubqueryScanPath => (*path.cast::<SubqueryScanPath>()).subpath,
                NodeTag::T_LimitPath => (*path.cast::<pg_sys::LimitPath>()).subpath,
                NodeTag::T_SortPath => (*path.cast::<pg_sys::SortPath>()).subpath,
                NodeTag::T_ProjectionPath => (*path.cast::<pg_sys::ProjectionPath>()).subpath,
                NodeTag::T_AppendPath => {
                    let parts = (*path.cast::<pg_sys::AppendPath>()).subpaths;
                    return cells::<Path>(parts).count().max(1) as f64;
                }
                NodeTag::T_MergeAppendPath => {
                    let parts = (*path.cast::<pg_sys::MergeAppendPath>()).subpaths;
                    return cells::<Path>(parts).count().max(1) as f64;
                }
                _ => return 1.0,
            }
        }
    }
}

/// The columns of a fragment's rows.
pub unsafe fn columns(index: i32, entry: *const RangeTblEntry) -> *mut List {
    // SAFETY: a fragment's entry has a valid subquery.
    unsafe {
        shown((*(*entry).subquery).targetList).fold(null_mut(), |columns, output| {
            let variable = pg_sys::makeVarFromTargetEntry(index, output);
            let (number, name) = ((*output).resno, (*output).resname);
            let column = pg_sys::makeTargetEntry(variable.cast(), number, name, false);
            pg_sys::lappend(columns, column.cast())
        })
    }
}

impl Fragment {
    /// Whether each node returns one row, however many it reads.
    ///
    /// # Safety
    /// `entry` is the fragment's.
    unsafe fn returns_one_row(&self, entry: *const RangeTblEntry) -> bool {
        // SAFETY: a fragment's entry has a valid subquery.
        unsafe {
            let query = &*(*entry).subquery;
            query.hasAggs && query.groupClause.is_null() && query.groupingSets.is_null()
        }
    }
}

/// Turns a fragment's path into a plan node; a frame without destructors.
unsafe extern "C-unwind" fn plan(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: *mut CustomPath,
    target_list: *mut List,
    clauses: *mut List,
    children: *mut List,
) -> *mut Plan {
    // SAFETY: called by the planner with a path of `replace_paths`; no destructor is live here.
    unsafe { callback(|| make_plan(root, rel, path, target_list, clauses, children)) }
}

unsafe fn make_plan(
    root: *mut PlannerInfo,
    rel: *mut RelOptInfo,
    path: *mut CustomPath,
    target_list: *mut List,
    clauses: *mut List,
    children: *mut List,
) -> Result<*mut Plan, Error> {
    // SAFETY: the planner's pointers outlive this call; new nodes are allocated here.
    unsafe {
        let fragment = Fragment::from_list((*path).custom_private);
        let scan: *mut CustomScan = make_node(NodeTag::T_CustomScan);
        let index = (*rel).relid as i32;
        let entry = entry_at((*(*root).parse).rtable, index);
        if let Some(child) = cells::<Plan>(children).next() {
            // Conditions on the fragment's rows are checked once, for those of all nodes.
            let is_gate = (*child).type_ == NodeTag::T_Result && !(*child).lefttree.is_null();
            let scan = if is_gate { (*child).lefttree } else { child };
            if (*scan).type_ == NodeTag::T_SubqueryScan {
                (*scan).qual = null_mut();
            }
            if fragment.has_states {
                // The plan has no aggregates if nothing reads their results.
                stop_before_final_functions(child);
            }
        }
        let values = expressions_of(&fragment);
        (*scan).scan.plan.targetlist = target_list;
        (*scan).scan.plan.qual = pg_sys::extract_actual_clauses(clauses, false);
        (*scan).flags = (*path).flags;
        (*scan).custom_plans = children;
        (*scan).custom_exprs = values;
        (*scan).custom_scan_tlist = columns(index, entry);
        (*scan).custom_private = Fragment { values: Vec::new(), ..fragment }.to_list();
        (*scan).methods = &raw const SCAN_METHODS.0;
        Ok(scan.cast())
    }
}

/// What is evaluated before a fragment is sent.
///
/// # Safety
/// The fragment's values are valid expressions.
pub unsafe fn expressions_of(fragment: &Fragment) -> *mut List {
    // SAFETY: the fragment's values are valid expressions.
    unsafe {
        (0..).zip(&fragment.values).fold(null_mut(), |list, (at, value)| {
            // Filled in when its source has been read.
            let is_gathered = fragment.gathered.iter().any(|(number, _)| *number == at);
            let value: *mut Node = match is_gathered {
                true => null_like(*value),
                false => plan_expression(*value),
            };
            pg_sys::lappend(list, value.cast())
        })
    }
}
