//! PlanDirectModify: an UPDATE or DELETE whose every part means the same on the remote server goes there as one
//! statement. The owner then locks, checks again after a concurrent update, and counts, as for a local table.
//!
//! PostgreSQL does not ask if the leaf has row triggers, generated columns,
//! WITH CHECK OPTION or transition tables.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::attributes::attributes;
use pg::compat::{self, Clause, Clauses};
use pg::functions::calls_any;
use pg::lists::{cells, ints};
use pg::tuples::HEADER_COLUMNS;
use pg::walk::{Step, walk_expression};
use pg::{Error, callback};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag};

use super::columns::referenced_columns;
use crate::deparse::{Direct, Parameters, direct_statement};
use crate::placement::Placement;
use crate::row_triggers;
use crate::scan::{ScanPrivate, is_written_elsewhere};
use crate::shippable::{NotShippable, is_shippable, is_users_volatile, may_run_sub_select};
use crate::types::is_builtin;

/// The clauses that a direct modification may have. WITH queries and sub-selects are computed here.
const HANDLED: &[Clause] = &[
    Clause::Update,
    Clause::Delete,
    Clause::Returning,
    Clause::With,
    Clause::RecursiveWith,
    Clause::WritingWith,
    Clause::SubSelect,
];

/// PlanDirectModify. A frame without destructors.
pub unsafe extern "C-unwind" fn plan_direct(
    root: *mut pg_sys::PlannerInfo,
    plan: *mut pg_sys::ModifyTable,
    index: pg_sys::Index,
    subplan: i32,
) -> bool {
    // SAFETY: the planner passes valid pointers; this frame has no destructors.
    unsafe {
        callback(|| {
            Ok(match consider(root, plan, index, subplan)? {
                Ok(()) => true,
                Err(NotShippable { reason }) => {
                    let message = format!("no direct modification: {reason}");
                    pgrx::debug2!("{message}");
                    false
                }
            })
        })
    }
}

fn not_shippable<T>(reason: &'static str) -> Result<T, NotShippable> {
    Err(NotShippable { reason })
}

/// Turns the scan below `plan` into the modification, or says why not. Changes
/// nothing in the second case.
unsafe fn consider(
    root: *mut pg_sys::PlannerInfo,
    plan: *mut pg_sys::ModifyTable,
    index: u32,
    subplan: i32,
) -> Result<Result<(), NotShippable>, Error> {
    // SAFETY: `root` and `plan` belong to the planner, which has locked the relation at `index`.
    unsafe {
        let operation = (*plan).operation;
        if !matches!(operation, CmdType::CMD_UPDATE | CmdType::CMD_DELETE) {
            return Ok(not_shippable("it is neither UPDATE nor DELETE"));
        }
        if !Clauses::of_query(&*(*root).parse).are_among(HANDLED) {
            return Ok(not_shippable("it has a clause that cannot be sent"));
        }
        if is_written_elsewhere(root) {
            return Ok(not_shippable("another part of the statement writes to the same table"));
        }
        if calls_any((*(*root).parse).returningList.cast(), is_users_volatile) {
            return Ok(not_shippable(
                "a function in RETURNING would see rows that are changed after its own",
            ));
        }
        let scan = scan_of(plan, index, subplan);
        if scan.is_null() {
            return Ok(not_shippable("the rows come from a join or another node of the plan"));
        }
        if !(*scan).scan.plan.qual.is_null() || !(*scan).scan.plan.lefttree.is_null() {
            return Ok(not_shippable("a condition is evaluated here"));
        }
        let rte = *(*root).simple_rte_array.add(index as usize);
        let relid = (*rte).relid;
        let placement = Placement::of(relid)?;
        let relation = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let all = attributes((*relation).rd_att);
        let key = key_columns(relation);
        let has_triggers = row_triggers::prevent_direct_modify(relation, operation)?;
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        if has_triggers {
            return Ok(not_shippable("triggers here want to see the rows"));
        }

        let mut parameters = Parameters::of_plan(root);
        let assignments = if operation == CmdType::CMD_UPDATE {
            match assignments(root, index, placement, key, &mut parameters) {
                Ok(assignments) if assignments.is_empty() => {
                    return Ok(not_shippable("it assigns to generated columns only"));
                }
                Ok(assignments) => assignments,
                Err(reason) => return Ok(Err(reason)),
            }
        } else {
            Vec::new()
        };
        let mut conditions: *mut pg_sys::List = null_mut();
        for condition in cells::<Node>((*scan).fdw_recheck_quals) {
            let copy = parameters.number(pg_sys::copyObjectImpl(condition.cast()).cast());
            conditions = pg_sys::lappend(conditions, copy.cast());
        }
        let returning_list = cells::<pg_sys::List>((*plan).returningLists)
            .nth(subplan as usize)
            .unwrap_or(null_mut());
        let mut returning = referenced_columns(placement, &[returning_list], &[index], &all, false);
        if !returning_list.is_null() && returning.is_empty() {
            // RETURNING needs one remote row for each changed row, whatever its columns.
            returning.push(pg_sys::SelfItemPointerAttributeNumber);
        }
        let direct = Direct {
            operation,
            placement,
            relid,
            index,
            attributes: &all,
            assignments: &assignments,
            conditions,
            returning: &returning,
            rte,
        };
        let Some(sql) = direct_statement(&direct) else {
            return Ok(not_shippable("columns are called otherwise over there"));
        };
        let private = ScanPrivate {
            sql,
            columns: returning,
            fetch_size: 0,
            needs_heap_tuples: mentions_system_columns(returning_list, index),
            relations: vec![relid],
            user: compat::user_of(root, *(*root).simple_rel_array.add(index as usize)),
        };
        let flag = pg_sys::makeInteger(i32::from((*plan).canSetTag));
        (*scan).operation = operation;
        (*scan).resultRelation = index;
        (*scan).fdw_exprs = parameters.into_list();
        (*scan).fdw_private = pg_sys::lappend(private.to_list(), flag.cast());
        (*scan).scan.plan.async_capable = false;
        Ok(Ok(()))
    }
}

/// The scan of the target that feeds the ModifyTable without anything between
/// that could drop, join or change rows; null if there is none.
unsafe fn scan_of(
    plan: *mut pg_sys::ModifyTable,
    index: u32,
    subplan: i32,
) -> *mut pg_sys::ForeignScan {
    // SAFETY: casts follow the tags.
    unsafe {
        let mut node = (*plan).plan.lefttree;
        // A Result above an Append computes the new values, or decides whether
        // the whole is run.
        if (*node).type_ == NodeTag::T_Result
            && !(*node).lefttree.is_null()
            && (*(*node).lefttree).type_ == NodeTag::T_Append
        {
            node = (*node).lefttree;
        }
        if (*node).type_ == NodeTag::T_Append {
            let append: *mut pg_sys::Append = node.cast();
            match cells::<pg_sys::Plan>((*append).appendplans).nth(subplan as usize) {
                Some(child) => node = child,
                None => return null_mut(),
            }
        }
        let scan: *mut pg_sys::ForeignScan = node.cast();
        let fits = (*node).type_ == NodeTag::T_ForeignScan
            && (*scan).scan.scanrelid == index
            && (*scan).operation == CmdType::CMD_SELECT;
        if fits { scan } else { null_mut() }
    }
}

/// The columns that decide which partition a row belongs to, offset as in all
/// such sets. An update of one of them may move the row and goes row by row.
unsafe fn key_columns(relation: pg_sys::Relation) -> *mut pg_sys::Bitmapset {
    let mut columns: *mut pg_sys::Bitmapset = null_mut();
    // SAFETY: the constraint's Vars have the number 1.
    unsafe {
        let constraint = compat::partition_constraint(relation);
        pg_sys::pull_varattnos(constraint.cast(), 1, &raw mut columns);
    }
    columns
}

unsafe fn assignments(
    root: *mut pg_sys::PlannerInfo,
    index: u32,
    placement: Placement,
    key: *mut pg_sys::Bitmapset,
    parameters: &mut Parameters,
) -> Result<Vec<(i16, *mut Node)>, NotShippable> {
    let there = placement;
    // SAFETY: the lists are fresh copies: entries, attribute numbers.
    unsafe {
        let (mut entries, mut numbers) = (null_mut(), null_mut());
        pg_sys::get_translated_update_targetlist(root, index, &raw mut entries, &raw mut numbers);
        let mut assignments = Vec::new();
        for (entry, number) in cells::<pg_sys::TargetEntry>(entries).zip(ints(numbers)) {
            let offset = pg_sys::FirstLowInvalidHeapAttributeNumber;
            // Bit 7 stands for the whole row.
            if pg_sys::bms_is_member(number - offset, key) || pg_sys::bms_is_member(-offset, key) {
                return not_shippable("it assigns to a column of the partition key");
            }
            let expression: *mut Node = (*entry).expr.cast();
            if may_run_sub_select(root, expression) {
                return not_shippable("a sub-select calls a volatile function");
            }
            let value = match is_shippable(expression, index, there) {
                Ok(()) => parameters.number_operand(expression),
                // The value is the same for all rows, so it is computed here once.
                Err(_) if is_constant_here(expression) => parameters.value(expression),
                Err(reason) => return Err(reason),
            };
            assignments.push((number as i16, value));
        }
        Ok(assignments)
    }
}

unsafe fn is_constant_here(expression: *mut Node) -> bool {
    // SAFETY: `expression` is a valid expression tree.
    unsafe {
        !pg_sys::contain_var_clause(expression)
            && !pg_sys::contain_volatile_functions(expression)
            && !pg_sys::contain_subplans(expression)
            && !has_more_to_run(expression)
    }
}

/// Whether an expression has a parameter that a sub-select sets for each row, or calls a user's function, which should
/// not run if no row qualifies.
unsafe fn has_more_to_run(expression: *mut Node) -> bool {
    // SAFETY: the cast follows the tag; the walker passes valid nodes.
    unsafe {
        walk_expression(expression, |node, tag| {
            Step::found_if(match tag {
                NodeTag::T_Param => {
                    let kind = (*node.cast::<pg_sys::Param>()).paramkind;
                    kind == pg_sys::ParamKind::PARAM_MULTIEXPR
                }
                NodeTag::T_FuncExpr => !is_builtin((*node.cast::<pg_sys::FuncExpr>()).funcid),
                NodeTag::T_OpExpr => !is_builtin((*node.cast::<pg_sys::OpExpr>()).opno),
                NodeTag::T_CoerceToDomain => true,
                _ => false,
            })
        })
    }
}

/// Whether the list reads one of the [`HEADER_COLUMNS`].
unsafe fn mentions_system_columns(list: *mut pg_sys::List, index: u32) -> bool {
    let mut used: *mut pg_sys::Bitmapset = null_mut();
    // SAFETY: `used` is null or a set of attribute numbers plus 7 that `pull_varattnos` has built.
    unsafe {
        pg_sys::pull_varattnos(list.cast(), index, &raw mut used);
        HEADER_COLUMNS
            .into_iter()
            .any(|n| pg_sys::bms_is_member(n - pg_sys::FirstLowInvalidHeapAttributeNumber, used))
    }
}
