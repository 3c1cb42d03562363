//! The plan of a routed statement.
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ptr::null_mut;

use pg::lists::{cells, entry_at};
use pg::nodes::{column_like, make_node};
use pg::plan_dependencies::plan_expression;
use pg::plans::materialize;
use pg::syscache::relation_kind;
use pg::{Error, Report, compat};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag, RTEKind};

use super::callbacks::SCAN_METHODS;
use super::decision::{Decision, decide};
use super::gather::separate_source;
use super::levels::Levels;
use super::private::RouterPrivate;
use super::routed::{Key, Repetition, Routed};
use super::statement_triggers::StatementTriggers;
use crate::scan::is_for_cursor;

/// What became of a statement.
pub enum Planned {
    /// The statement names no sharded table at its top level.
    NotOurs,
    /// The statement is left to another planner. The flag is set if it could be taken for a point statement.
    Refused(Report, bool),
    /// A plan that runs for one partition.
    Statement(*mut pg_sys::PlannedStmt),
    /// A plan that runs for one partition after another.
    EachPartition(*mut pg_sys::PlannedStmt),
}

/// Gets a table of a statement that runs for one partition, and the expressions of its key, with null for NULL.
pub type KeyObserver<'a> = &'a mut dyn FnMut(pg_sys::Oid, &[*mut Node]) -> Result<(), Report>;

/// Plans a point statement. `parameters` are those that the planner was given.
///
/// # Safety
/// Called by the planner hook with PostgreSQL's own arguments; nothing of `query`
/// is changed.
pub unsafe fn plan(
    query: *mut pg_sys::Query,
    source: *const c_char,
    cursor_options: i32,
    parameters: pg_sys::ParamListInfo,
    observer: Option<KeyObserver<'_>>,
) -> Result<Planned, Error> {
    // SAFETY: called by the planner hook with PostgreSQL's own arguments.
    unsafe {
        Ok(match decide(query)? {
            Decision::NotOurs => Planned::NotOurs,
            Decision::Refused(refusal, is_point) => match separate_source(query)? {
                None => Planned::Refused(refusal, is_point),
                Some(gathered) => match decide(gathered.query)? {
                    Decision::Taken(routed) => {
                        let repetition = routed.repetition;
                        let plan = statement(gathered.query, routed, !parameters.is_null())?;
                        gathered.add_source(plan, source, parameters);
                        planned(plan, repetition)
                    }
                    Decision::Refused(refusal, _) => Planned::Refused(refusal, is_point),
                    Decision::NotOurs => Planned::Refused(refusal, is_point),
                },
            },
            Decision::Taken(_) if !(*query).rowMarks.is_null() && is_for_cursor(cursor_options) => {
                let reason = "it is a cursor's, which locks each row when it is fetched";
                Planned::Refused(Report::not_supported(reason), false)
            }
            Decision::Taken(routed) => {
                let repetition = routed.repetition;
                if let Some(observer) = observer.filter(|_| repetition == Repetition::Once) {
                    let value =
                        |key: &Key| key.parameter.map_or(null_mut(), |at| routed.values[at]);
                    let values: Vec<_> = routed.keys.iter().map(value).collect();
                    observer(routed.tables[0].relid, &values)?;
                }
                let plan = statement(query, routed, !parameters.is_null())?;
                if cursor_options as u32 & pg_sys::CURSOR_OPT_SCROLL != 0 {
                    (*plan).planTree = materialize((*plan).planTree);
                }
                planned(plan, repetition)
            }
        })
    }
}

fn planned(plan: *mut pg_sys::PlannedStmt, repetition: Repetition) -> Planned {
    match repetition {
        Repetition::Once => Planned::Statement(plan),
        Repetition::EachPartition(_) => Planned::EachPartition(plan),
    }
}

unsafe fn statement(
    query: *mut pg_sys::Query,
    routed: Routed,
    is_for_values: bool,
) -> Result<*mut pg_sys::PlannedStmt, Error> {
    // SAFETY: `query` belongs to the planner and outlives this call; only new nodes are written.
    unsafe {
        let plan = frame(query);
        (*plan).planTree = scan(query, routed, is_for_values)?.cast();
        Ok(plan)
    }
}

/// Builds the `PlannedStmt` of a statement, without its plan tree.
///
/// # Safety
/// `query` is valid, analysed and rewritten; nothing of it is changed.
pub unsafe fn frame(query: *mut pg_sys::Query) -> *mut pg_sys::PlannedStmt {
    // SAFETY: `query` is valid, analysed and rewritten; new nodes are allocated here.
    unsafe {
        let plan: *mut pg_sys::PlannedStmt = make_node(NodeTag::T_PlannedStmt);
        (*plan).commandType = (*query).commandType;
        (*plan).queryId = (*query).queryId;
        (*plan).hasReturning = !(*query).returningList.is_null();
        (*plan).canSetTag = (*query).canSetTag;
        add_range_table(plan, query);
        (*plan).rowMarks = row_marks(query);
        (*plan).stmt_location = (*query).stmt_location;
        (*plan).stmt_len = (*query).stmt_len;
        let mut depends_on_role = false;
        pg_sys::extract_query_dependencies(
            query.cast(),
            &raw mut (*plan).relationOids,
            &raw mut (*plan).invalItems,
            &raw mut depends_on_role,
        );
        (*plan).dependsOnRole = depends_on_role;
        plan
    }
}

/// A custom scan that returns what the statement does.
///
/// # Safety
/// `query` is valid, analysed and rewritten.
pub unsafe fn returning(query: *mut pg_sys::Query) -> *mut pg_sys::CustomScan {
    // SAFETY: `query` is valid, analysed and rewritten; new nodes are allocated here and copies.
    unsafe {
        let scan: *mut pg_sys::CustomScan = make_node(NodeTag::T_CustomScan);
        let is_select = (*query).commandType == CmdType::CMD_SELECT;
        let output = if is_select { (*query).targetList } else { (*query).returningList };
        let mut number = 0;
        for entry in cells::<pg_sys::TargetEntry>(output).filter(|entry| !(**entry).resjunk) {
            number += 1;
            let expression: *mut Node = pg_sys::copyObjectImpl((*entry).expr.cast()).cast();
            let expression = compat::without_joins(query, expression);
            let from = pg_sys::makeTargetEntry(expression.cast(), number, (*entry).resname, false);
            let variable = column_like(pg_sys::INDEX_VAR, number, expression);
            let to = pg_sys::makeTargetEntry(variable.cast(), number, (*entry).resname, false);
            (*to).resorigtbl = (*entry).resorigtbl;
            (*to).resorigcol = (*entry).resorigcol;
            (*scan).custom_scan_tlist = pg_sys::lappend((*scan).custom_scan_tlist, from.cast());
            (*scan).scan.plan.targetlist = pg_sys::lappend((*scan).scan.plan.targetlist, to.cast());
        }
        scan
    }
}

/// Adds the parents' entries to a plan, for privilege checks, locks and EXPLAIN. Those of subqueries and views follow
/// the statement's own.
///
/// SAFETY: `plan` and `query` are valid.
unsafe fn add_range_table(plan: *mut pg_sys::PlannedStmt, query: *mut pg_sys::Query) {
    // SAFETY: `plan` and `query` are valid; copies of valid nodes.
    unsafe {
        for entry in cells::<pg_sys::RangeTblEntry>((*query).rtable) {
            let copy = compat::add_to_plan(plan, query, entry);
            if (*copy).rtekind == RTEKind::RTE_JOIN {
                (*copy).joinaliasvars = null_mut();
                (*copy).joinleftcols = null_mut();
                (*copy).joinrightcols = null_mut();
            }
        }
        for (_, level) in Levels::of(query).iter().skip(1) {
            for entry in cells::<pg_sys::RangeTblEntry>((*level.query).rtable) {
                if names_relation(&*entry) {
                    compat::add_to_plan(plan, level.query, entry);
                }
            }
        }
    }
}

/// Whether an entry has a relation to lock and to check privileges on. From PostgreSQL 16 on, that of
/// a view is the subquery that took its place.
pub fn names_relation(entry: &pg_sys::RangeTblEntry) -> bool {
    entry.rtekind == RTEKind::RTE_RELATION
        || (entry.rtekind == RTEKind::RTE_SUBQUERY && entry.relid != pg_sys::InvalidOid)
}

/// The row marks of FOR UPDATE and the like. Rows are locked at the leaf; the marks keep the statement from counting as
/// read-only.
///
/// # Safety
/// `query` is valid.
pub unsafe fn row_marks(query: *mut pg_sys::Query) -> *mut pg_sys::List {
    // SAFETY: only nodes that are allocated here are written.
    unsafe {
        cells::<pg_sys::RowMarkClause>((*query).rowMarks).fold(null_mut(), |list, clause| {
            let mark: *mut pg_sys::PlanRowMark = make_node(NodeTag::T_PlanRowMark);
            (*mark).rti = (*clause).rti;
            (*mark).prti = (*clause).rti;
            (*mark).markType = pg_sys::RowMarkType::ROW_MARK_EXCLUSIVE;
            (*mark).allMarkTypes = 1 << pg_sys::RowMarkType::ROW_MARK_EXCLUSIVE;
            (*mark).strength = (*clause).strength;
            (*mark).waitPolicy = (*clause).waitPolicy;
            // The executor does nothing for a parent.
            (*mark).isParent = true;
            pg_sys::lappend(list, mark.cast())
        })
    }
}

unsafe fn scan(
    query: *mut pg_sys::Query,
    routed: Routed,
    is_for_values: bool,
) -> Result<*mut pg_sys::CustomScan, Error> {
    // SAFETY: `query` belongs to the planner and outlives this call; only new nodes are written.
    unsafe {
        let scan = returning(query);
        let mut parents = Vec::new();
        let mut modes: Vec<i32> = Vec::new();
        let levels = Levels::of(query);
        for table in &routed.tables {
            let ((at, index), relid) = (table.place, table.relid);
            if at == 0 {
                (*scan).custom_relids = pg_sys::bms_add_member((*scan).custom_relids, index as i32);
            }
            let rtable = (*levels.level(at).query).rtable;
            let entry = entry_at(rtable, index);
            let mode = (*entry).rellockmode;
            match parents.iter().position(|parent| *parent == relid) {
                Some(known) => modes[known] = modes[known].max(mode),
                None => {
                    parents.push(relid);
                    modes.push(mode);
                }
            }
        }
        for value in &routed.values {
            let expression = plan_expression(*value);
            (*scan).custom_exprs = pg_sys::lappend((*scan).custom_exprs, expression.cast());
        }
        let private = RouterPrivate {
            query: routed.query,
            modulus: partitions(parents[0])?,
            parents,
            modes,
            is_for_values,
            keys: routed.keys,
            checks: routed.checks,
            repetition: routed.repetition,
            triggers: StatementTriggers::of(query),
        };
        (*scan).custom_private = private.to_list();
        (*scan).methods = &raw const SCAN_METHODS.0;
        // The cost of one index probe. It is equal for all such plans, so that a generic plan is preferred once
        // allowed.
        (*scan).scan.plan.startup_cost = pg_sys::DEFAULT_CPU_OPERATOR_COST;
        (*scan).scan.plan.total_cost = 2.0 * pg_sys::DEFAULT_RANDOM_PAGE_COST;
        (*scan).scan.plan.plan_rows = 1.0;
        (*scan).scan.plan.plan_width = 32;
        Ok(scan)
    }
}

/// The greatest modulus of a table's partitions. One with a smaller modulus is the leaf of several remainders.
///
/// # Safety
/// The parent is locked.
pub unsafe fn partitions(parent: pg_sys::Oid) -> Result<u32, Error> {
    // SAFETY: the parent is locked; the descriptor is read while it is open.
    let (is_whole, remainders) = unsafe {
        let relation = pg_sys::table_open(parent, pg_sys::NoLock as i32);
        let descriptor = pg_sys::RelationGetPartitionDesc(relation, true);
        let bounds = (*descriptor).boundinfo;
        let count = if bounds.is_null() { 0 } else { (*bounds).nindexes };
        let has_leaf = |remainder| *(*bounds).indexes.offset(remainder as isize) >= 0;
        let found = ((*descriptor).nparts == count || (0..count).all(has_leaf), count);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        found
    };
    match u32::try_from(remainders) {
        Ok(n) if n > 0 && is_whole => Ok(n),
        _ => Err(Report::not_supported("the table's partitions are not all there").into()),
    }
}

/// The leaf of `parent` for a remainder.
///
/// # Safety
/// The parent is locked and its plan is valid.
pub unsafe fn leaf_of(parent: pg_sys::Oid, remainder: u32) -> Result<pg_sys::Oid, Error> {
    // SAFETY: the parent is locked and its plan is valid; the descriptor is read while the parent is open.
    let found = unsafe {
        let relation = pg_sys::table_open(parent, pg_sys::NoLock as i32);
        let descriptor = pg_sys::RelationGetPartitionDesc(relation, true);
        let bounds = (*descriptor).boundinfo;
        let is_there = !bounds.is_null() && remainder < (*bounds).nindexes as u32;
        let at = if is_there { *(*bounds).indexes.add(remainder as usize) } else { -1 };
        let leaf = usize::try_from(at).ok().map(|at| *(*descriptor).oids.add(at));
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        leaf
    };
    found.ok_or_else(|| Report::internal("a partition of a routed statement is missing").into())
}

/// Whether a remainder has the same leaf as a smaller one. Moduli differ by powers of two.
///
/// # Safety
/// The parent is locked, its plan is valid, and `modulus` is its greatest modulus.
pub unsafe fn repeats_leaf(
    parent: pg_sys::Oid,
    modulus: u32,
    remainder: u32,
) -> Result<bool, Error> {
    let mut smaller = (1..=modulus.trailing_zeros()).map(|halved| remainder % (modulus >> halved));
    let Some(other) = smaller.find(|other| *other != remainder) else { return Ok(false) };
    // SAFETY: the parent is locked, its plan is valid, and `modulus` is its greatest modulus.
    unsafe { Ok(leaf_of(parent, other)? == leaf_of(parent, remainder)?) }
}

/// Whether a leaf is a table of this node.
pub fn is_local(leaf: pg_sys::Oid) -> bool {
    relation_kind(leaf) != pg_sys::RELKIND_FOREIGN_TABLE
}

/// Whether a leaf has partitions of its own.
pub fn has_subpartitions(leaf: pg_sys::Oid) -> bool {
    relation_kind(leaf) == pg_sys::RELKIND_PARTITIONED_TABLE
}
