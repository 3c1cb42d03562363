//! GetForeignPlan: the remote SQL and what stays local.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::attributes::{Attribute, attributes};
use pg::lists::{cells, ints};
use pg::tuples::HEADER_COLUMNS;
use pg::{Error, Report, callback, compat};
use pgrx::pg_sys;

use super::ScanPrivate;
use super::join::plan_join;
use super::limit::usable_rows;
use super::notes::Notes;
use super::parameterised::ships_with_parameters;
use super::path::relation_order;
use super::relation::RelationPlan;
use super::rescans::needs_late_value;
use super::upper::plan_upper;
use crate::deparse::{Bound, Parameters, RowLock, Select, limit_clause, select_statement};
use crate::placement::Placement;
use crate::row_triggers::want_rows_of_leaf;
use crate::shippable::{NotShippable, is_shippable, may_run_sub_select};

/// GetForeignPlan. A frame without destructors.
pub unsafe extern "C-unwind" fn get_plan(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    relid: pg_sys::Oid,
    best_path: *mut pg_sys::ForeignPath,
    target_list: *mut pg_sys::List,
    clauses: *mut pg_sys::List,
    outer_plan: *mut pg_sys::Plan,
) -> *mut pg_sys::ForeignScan {
    // SAFETY: called by the planner after get_paths; this frame has no destructors.
    unsafe {
        callback(|| {
            use pg_sys::RelOptKind::{RELOPT_JOINREL, RELOPT_OTHER_JOINREL};
            if matches!((*rel).reloptkind, RELOPT_JOINREL | RELOPT_OTHER_JOINREL) {
                return plan_join(root, rel, best_path, target_list, outer_plan);
            }
            if (*rel).relid == 0 {
                return plan_upper(root, rel, target_list);
            }
            plan(root, rel, relid, best_path, target_list, clauses, outer_plan)
        })
    }
}

unsafe fn plan(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    relid: pg_sys::Oid,
    best_path: *const pg_sys::ForeignPath,
    target_list: *mut pg_sys::List,
    clauses: *mut pg_sys::List,
    outer_plan: *mut pg_sys::Plan,
) -> Result<*mut pg_sys::ForeignScan, Error> {
    // SAFETY: `rel` has a `RelationPlan`, `clauses` is a list of RestrictInfos, and the planner has locked `relid`.
    unsafe {
        let info = &*(*rel).fdw_private.cast::<RelationPlan>();
        let is_parameterised = !(*best_path).path.param_info.is_null();
        let (mut remote, mut local) = (null_mut(), null_mut());
        let mut notes = Notes::default();
        for clause in cells::<pg_sys::RestrictInfo>(clauses) {
            if (*clause).pseudoconstant {
                continue;
            }
            let expression = (*clause).clause;
            let ships = pg_sys::list_member_ptr(info.remote, clause.cast())
                || (is_parameterised && ships_with_parameters(root, rel, clause));
            if !ships {
                notes.add("condition", reason_to_stay(root, rel, info, expression.cast()));
            }
            let list = if ships { &mut remote } else { &mut local };
            *list = pg_sys::lappend(*list, expression.cast());
        }
        let relation = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let attributes = attributes((*relation).rd_att);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        let wanted = wanted_columns(rel, local, &attributes, info.placement);
        let rte = rte_of(root, (*rel).relid);
        let pathkeys = (*best_path).path.pathkeys;
        let order = match pathkeys.is_null() {
            true => Vec::new(),
            false => relation_order(root, rel, pathkeys)
                .ok_or_else(|| Report::internal("a foreign scan cannot have its path's order"))?,
        };
        let mut parameters = match is_parameterised {
            true => Parameters::of_plan(root).of_all_but((*rel).relid),
            false => Parameters::of_plan(root),
        };
        let mut sql = select_statement(
            &Select {
                placement: info.placement,
                relid,
                index: (*rel).relid,
                attributes: &attributes,
                columns: &wanted.columns,
                conditions: remote,
                order: &order,
                lock: row_lock(root, rel, info.placement),
                rte,
            },
            &mut parameters,
        );
        if local.is_null()
            && let Some(rows) = path_limit(root, rel, pathkeys)
        {
            sql.extend(limit_clause(rows, &mut parameters));
        }
        notes.add_reasons(&info.above);
        let private = ScanPrivate {
            sql,
            columns: wanted.columns,
            fetch_size: info.options.get_number("fetch_size").unwrap_or(0),
            needs_heap_tuples: wanted.needs_heap_tuples,
            relations: vec![relid],
            user: compat::user_of(root, rel),
        };
        Ok(pg_sys::make_foreignscan(
            target_list,
            local,
            (*rel).relid,
            parameters.into_list(),
            notes.append_to(private.to_list()),
            null_mut(),
            remote,
            outer_plan,
        ))
    }
}

/// The LIMIT for rows that come in the order `pathkeys`.
///
/// # Safety
/// `rel` is a relation of `root`, which is being planned.
pub unsafe fn path_limit(
    root: *const pg_sys::PlannerInfo,
    rel: *const pg_sys::RelOptInfo,
    pathkeys: *mut pg_sys::List,
) -> Option<Bound> {
    // SAFETY: `root` and `rel` belong to the planner and outlive this call.
    unsafe {
        let usable = usable_rows(root, rel)?;
        let has_order = || {
            pg_sys::pathkeys_contained_in((*root).sort_pathkeys, pathkeys) && !pathkeys.is_null()
        };
        (!usable.is_ordered || has_order()).then_some(usable.rows)
    }
}

/// Why a condition is not sent.
unsafe fn reason_to_stay(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    info: &RelationPlan,
    condition: *mut pg_sys::Node,
) -> &'static str {
    let there = info.placement;
    // SAFETY: `root` and `rel` belong to the planner and outlive this call.
    unsafe {
        match is_shippable(condition, (*rel).relid, there) {
            Err(NotShippable { reason }) => reason,
            Ok(()) if may_run_sub_select(root, condition) => {
                "a sub-select calls a volatile function"
            }
            Ok(()) if needs_late_value(root, there, condition) => {
                "the statement writes, and the condition waits for a value"
            }
            Ok(()) => "a security condition must come first",
        }
    }
}

unsafe fn rte_of(root: *mut pg_sys::PlannerInfo, index: u32) -> *const pg_sys::RangeTblEntry {
    // SAFETY: the array has an entry for every base relation.
    unsafe { *(*root).simple_rte_array.add(index as usize) }
}

struct Wanted {
    columns: Vec<i32>,
    needs_heap_tuples: bool,
}

/// The columns that the query above and the local conditions look at.
unsafe fn wanted_columns(
    rel: *mut pg_sys::RelOptInfo,
    local: *mut pg_sys::List,
    attributes: &[Attribute],
    placement: Placement,
) -> Wanted {
    let mut used: *mut pg_sys::Bitmapset = null_mut();
    // SAFETY: `used` is null or a set of attribute numbers plus 7 that `pull_varattnos` has built.
    let is_used = unsafe {
        pg_sys::pull_varattnos((*(*rel).reltarget).exprs.cast(), (*rel).relid, &raw mut used);
        pg_sys::pull_varattnos(local.cast(), (*rel).relid, &raw mut used);
        |number: i32| {
            pg_sys::bms_is_member(number - pg_sys::FirstLowInvalidHeapAttributeNumber, used)
        }
    };
    let whole_row = is_used(0);
    let mut columns: Vec<i32> = attributes
        .iter()
        .map(|a| i32::from(a.number))
        .filter(|n| whole_row || is_used(*n))
        .collect();
    columns.extend(placement.system_columns().filter(|n| is_used(*n)));
    let needs_heap_tuples = HEADER_COLUMNS.into_iter().any(is_used);
    Wanted { columns, needs_heap_tuples }
}

/// Whether triggers want to see the rows of a leaf as they were when they are changed.
///
/// SAFETY: `index` is the range table index of a leaf in `root`.
unsafe fn triggers_want_rows(
    root: *mut pg_sys::PlannerInfo,
    index: u32,
    command: pg_sys::CmdType::Type,
) -> bool {
    // SAFETY: the array has an entry for the relation, which the planner has locked.
    unsafe {
        let entry = *(*root).simple_rte_array.add(index as usize);
        let relation = pg_sys::table_open((*entry).relid, pg_sys::NoLock as i32);
        let want = want_rows_of_leaf(relation, command);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        want
    }
}

/// Whether a statement deletes or changes keys that may be referenced, by PostgreSQL's rule. The keys of tables on a
/// foreign server are not known.
///
/// SAFETY: `root` plans an UPDATE or DELETE.
unsafe fn changes_key(root: *mut pg_sys::PlannerInfo) -> bool {
    // SAFETY: the array has an entry for the relation, which the planner has locked.
    unsafe {
        let query = (*root).parse;
        if (*query).commandType == pg_sys::CmdType::CMD_DELETE {
            return true;
        }
        let entry = *(*root).simple_rte_array.add((*query).resultRelation as usize);
        let table = pg_sys::table_open((*entry).relid, pg_sys::NoLock as i32);
        let kind = pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_KEY;
        let keys = pg_sys::RelationGetIndexAttrBitmap(table, kind);
        pg_sys::table_close(table, pg_sys::NoLock as i32);
        ints((*root).update_colnos).into_iter().any(|column| {
            pg_sys::bms_is_member(column - pg_sys::FirstLowInvalidHeapAttributeNumber, keys)
        })
    }
}

/// The remote lock that rows get while they are read. Without one, rows are locked when they are returned or changed:
/// see `row_marks` and `modify::recheck`. That is not possible on a foreign server, which keeps no snapshot of
/// the statement, nor where an UPDATE moves rows.
pub unsafe fn row_lock(
    root: *mut pg_sys::PlannerInfo,
    rel: *mut pg_sys::RelOptInfo,
    placement: Placement,
) -> Option<RowLock> {
    use pg_sys::{CmdType, LockClauseStrength, LockWaitPolicy};
    // SAFETY: `root` and `rel` belong to the planner and outlive this call.
    unsafe {
        let command = (*(*root).parse).commandType;
        let is_target = pg_sys::bms_is_member((*rel).relid as i32, (*root).all_result_relids);
        if matches!(command, CmdType::CMD_UPDATE | CmdType::CMD_DELETE) && is_target {
            let is_rechecked = matches!(placement, Placement::Node(_))
                && !(*root).partColsUpdated
                && !triggers_want_rows(root, (*rel).relid, command);
            return (!is_rechecked).then(|| RowLock {
                strength: match !matches!(placement, Placement::Node(_)) || changes_key(root) {
                    true => LockClauseStrength::LCS_FORUPDATE,
                    false => LockClauseStrength::LCS_FORNOKEYUPDATE,
                },
                wait: LockWaitPolicy::LockWaitBlock,
            });
        }
        cells::<pg_sys::PlanRowMark>((*root).rowMarks)
            .find(|mark| (**mark).rti == (*rel).relid)
            .filter(|mark| {
                (**mark).strength != LockClauseStrength::LCS_NONE
                    && (**mark).markType == pg_sys::RowMarkType::ROW_MARK_COPY
            })
            .map(|mark| RowLock { strength: (*mark).strength, wait: (*mark).waitPolicy })
    }
}
