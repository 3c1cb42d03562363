//! Whether a statement means the same on the node of its partition.
#![allow(unsafe_code)]

use std::ffi::c_char;

use pg::lists::cells;
use pg::nodes::has_parameter;
use pg::{Error, Report, compat};
use pgrx::pg_sys::{self, CmdType, Node, NodeTag};

use super::column_ref::ColumnRef;
use super::decision::refuse;
use super::gather::FROM_PARAMETERS;
use super::levels::Level;
use super::merge::{actions, conjuncts};
use super::rows::values_of;
use super::security::behind_guard;
use crate::placement::Placement;
use crate::shippable::{is_shippable_query, loses_collation, mixes_forms};
use crate::types::is_builtin;

/// An arbitrary node: shippability is the same for all.
pub const SOME_NODE: Placement = Placement::Node(cluster::NodeId(0));

/// Everything that is left to be computed at the leaf must mean the same there.
///
/// # Safety
/// The level's query is valid and rewritten.
pub unsafe fn check_expressions(level: &Level) -> Result<(), Error> {
    // SAFETY: a valid query, rewritten.
    unsafe {
        let q = &*level.query;
        if q.querySource == FROM_PARAMETERS {
            return Ok(());
        }
        if columns_made(level).into_iter().any(|column| loses_collation(column)) {
            return refuse("a column takes its collation from a parameter");
        }
        let keys = pg_sys::get_sortgrouplist_exprs(q.groupClause, q.targetList);
        for key in cells::<Node>(keys).filter(|_| !q.groupingSets.is_null()) {
            // Other mentions of the expression have other parameters, and would not be null where it is left out.
            if has_parameter(key) {
                return refuse("a grouping set has a value that is computed here");
            }
            // The printed key means the first output that equals it, and a constant one may be folded before.
            let outputs = cells::<pg_sys::TargetEntry>(q.targetList);
            let equal = outputs.filter(|it| pg_sys::equal((**it).expr.cast(), key.cast()));
            if equal.count() > 1 || !pg_sys::contain_vars_of_level(key, 0) {
                return refuse("a key of its grouping sets could be taken for another output");
            }
        }
        let entries = cells::<pg_sys::RangeTblEntry>(q.rtable).count() as i32;
        let relids = pg_sys::bms_add_range(std::ptr::null_mut(), 1, entries);
        let ships = |node: *mut Node| {
            if node.is_null() {
                return Ok(());
            }
            is_shippable_query(node, relids, SOME_NODE)
                .map_err(|no| Error::from(Report::not_supported(no.reason)))
        };
        for entry in cells::<pg_sys::TargetEntry>(q.targetList) {
            let expression: *mut Node = (*entry).expr.cast();
            let is_value =
                q.commandType != CmdType::CMD_SELECT && (*expression).type_ == NodeTag::T_Param;
            if !is_value && !is_plain_column(entry) {
                ships(expression)?;
            }
        }
        for entry in cells::<pg_sys::TargetEntry>(q.returningList) {
            if !is_plain_column(entry) {
                ships((*entry).expr.cast())?;
            }
        }
        for node in conditions(level.query) {
            ships(node)?;
        }
        ships(q.havingQual)?;
        ships(q.limitOffset)?;
        ships(q.limitCount)?;
        for action in actions(q) {
            for condition in conjuncts((*action).qual) {
                ships(behind_guard(condition))?;
            }
            for entry in cells::<pg_sys::TargetEntry>((*action).targetList) {
                let expression: *mut Node = (*entry).expr.cast();
                if !is_plain_column(entry) && (*expression).type_ != NodeTag::T_Param {
                    ships(expression)?;
                }
            }
        }
        if let Some(conflict) = q.onConflict.as_ref() {
            for entry in cells::<pg_sys::TargetEntry>(conflict.onConflictSet) {
                let expression: *mut Node = (*entry).expr.cast();
                if !is_plain_column(entry) && (*expression).type_ != NodeTag::T_Param {
                    ships(expression)?;
                }
            }
            ships(conflict.arbiterWhere)?;
            ships(conflict.onConflictWhere)?;
        }
        for entry in cells::<pg_sys::RangeTblEntry>(q.rtable) {
            for function in cells::<pg_sys::RangeTblFunction>((*entry).functions) {
                if !(*function).funccolnames.is_null() {
                    return refuse("a function in FROM returns records");
                }
                ships((*function).funcexpr)?;
            }
            for row in cells::<pg_sys::List>((*entry).values_lists) {
                for value in cells::<Node>(row).filter(|value| (**value).type_ != NodeTag::T_Param)
                {
                    ships(value)?;
                }
            }
        }
        for window in cells::<pg_sys::WindowClause>(q.windowClause) {
            ships((*window).startOffset)?;
            ships((*window).endOffset)?;
            for function in [(*window).startInRangeFunc, (*window).endInRangeFunc] {
                if !is_builtin(function) && function != pg_sys::InvalidOid {
                    return refuse("it uses a window frame of a type that is not built in");
                }
            }
        }
        let windows: Vec<*mut pg_sys::SortGroupClause> =
            cells::<pg_sys::WindowClause>(q.windowClause)
                .flat_map(|window| {
                    cells((*window).partitionClause).chain(cells((*window).orderClause))
                })
                .collect();
        let clauses = cells::<pg_sys::SortGroupClause>(q.sortClause)
            .chain(windows)
            .chain(cells(q.groupClause))
            .chain(cells(q.distinctClause));
        if !clauses.chain(set_clauses(q.setOperations)).all(|clause| is_known_clause(clause)) {
            return refuse("it sorts or groups by an operator that is not built in");
        }
        if level.outer.is_some() {
            return Ok(());
        }
        let output =
            if q.commandType == CmdType::CMD_SELECT { q.targetList } else { q.returningList };
        for entry in cells::<pg_sys::TargetEntry>(output) {
            let type_oid = pg_sys::exprType((*entry).expr.cast());
            if pg_sys::get_typtype(type_oid) == pg_sys::TYPTYPE_PSEUDO as c_char {
                return refuse("it returns values of a pseudo-type");
            }
        }
        if mixes_forms(level.query, output) {
            return refuse("it prints values, and returns others in their text form");
        }
        Ok(())
    }
}

/// The expressions of a query whose collation counts elsewhere: they are read as columns, or rows are
/// sorted or grouped by them.
///
/// SAFETY: the level's query is valid.
unsafe fn columns_made(level: &Level) -> Vec<*mut Node> {
    // SAFETY: lists hold what analysis has put there.
    unsafe {
        let mut columns: Vec<*mut Node> = cells::<pg_sys::TargetEntry>((*level.query).targetList)
            .filter(|entry| level.outer.is_some() || (**entry).ressortgroupref != 0)
            .map(|entry| (*entry).expr.cast())
            .collect();
        // What is inserted as it is gets the collation of its column.
        let inserted = values_of(level.query).map(|(_, entry)| entry);
        for entry in cells::<pg_sys::RangeTblEntry>((*level.query).rtable) {
            let functions = cells::<pg_sys::RangeTblFunction>((*entry).functions);
            columns.extend(functions.map(|function| (*function).funcexpr));
            if inserted != Some(entry) {
                let rows = cells::<pg_sys::List>((*entry).values_lists);
                columns.extend(rows.flat_map(|row| cells::<Node>(row)));
            }
        }
        columns
    }
}

unsafe fn is_known_clause(clause: *const pg_sys::SortGroupClause) -> bool {
    let known = |operator| operator == pg_sys::InvalidOid || is_builtin(operator);
    // SAFETY: a valid clause.
    unsafe { known((*clause).sortop) && known((*clause).eqop) }
}

/// The clauses by which UNION, INTERSECT and EXCEPT compare rows.
unsafe fn set_clauses(node: *mut Node) -> Vec<*mut pg_sys::SortGroupClause> {
    // SAFETY: null or a tree of set operations and their inputs.
    unsafe {
        if node.is_null() || (*node).type_ != NodeTag::T_SetOperationStmt {
            return Vec::new();
        }
        let operation: *mut pg_sys::SetOperationStmt = node.cast();
        let mut all: Vec<_> = cells((*operation).groupClauses).collect();
        all.extend(set_clauses((*operation).larg));
        all.extend(set_clauses((*operation).rarg));
        all
    }
}

/// A column that is only passed on: whatever its type, nothing is computed with it.
unsafe fn is_plain_column(entry: *const pg_sys::TargetEntry) -> bool {
    // SAFETY: a valid entry.
    unsafe {
        (*entry).ressortgroupref == 0
            && ColumnRef::of((*entry).expr.cast()).is_some_and(ColumnRef::is_ordinary)
    }
}

/// The conditions of a query on its rows, one for each place where they stand.
///
/// # Safety
/// `query` is valid.
pub unsafe fn conditions(query: *const pg_sys::Query) -> Vec<*mut Node> {
    // SAFETY: `query` is valid.
    unsafe {
        let mut all = conditions_of_join((*query).jointree.cast());
        if (*query).commandType == CmdType::CMD_MERGE {
            let condition = compat::merge_condition(query);
            if !all.contains(&condition) {
                all.push(condition);
            }
        }
        all
    }
}

/// SAFETY: `node` is null or a join tree.
unsafe fn conditions_of_join(node: *mut Node) -> Vec<*mut Node> {
    // SAFETY: a join tree of tables and inner joins; casts follow the tags.
    unsafe {
        if node.is_null() {
            return Vec::new();
        }
        match (*node).type_ {
            NodeTag::T_FromExpr => {
                let from: *mut pg_sys::FromExpr = node.cast();
                let mut all: Vec<*mut Node> = cells::<Node>((*from).fromlist)
                    .flat_map(|item| conditions_of_join(item))
                    .collect();
                all.push((*from).quals);
                all
            }
            NodeTag::T_JoinExpr => {
                let join: *mut pg_sys::JoinExpr = node.cast();
                let mut all = conditions_of_join((*join).larg);
                all.extend(conditions_of_join((*join).rarg));
                all.push((*join).quals);
                all
            }
            _ => Vec::new(),
        }
    }
}
