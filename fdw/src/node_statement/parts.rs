//! The three ways to cut a query in two: the nodes run all of it, group their rows, or only return them.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::lists::{cells, list_of};
use pg::nodes::{column_like, number_const};
use pg::strings::string_node;
use pg::{Error, compat};
use pgrx::pg_sys::{self, List, Node, Query, SortGroupClause};

use super::distinct::return_once;
use super::grouping::{clause_for, filters_rows, has_equality};
use super::lift::{Kind, Lift};
use super::source::all_of;
use crate::router::decision::refuse;
use crate::router::merge::conjuncts;
use crate::router::rows::from_first;

/// A split query: the fragment as this node runs it and as it is sent to the others, and the query above it.
pub struct Parts {
    pub here: *mut Query,
    pub there: *mut Query,
    /// The query that combines the fragment's rows.
    pub outer: *mut Query,
    /// Columns that are states of aggregates.
    pub states: Vec<i16>,
}

/// All of the query is done on the remote side, except what has to look at the rows of all nodes: their order, and how
/// many are wanted.
///
/// # Safety
/// `query` is a valid SELECT; it is not changed.
pub unsafe fn send_whole(query: *mut Query, is_whole: bool) -> Parts {
    // SAFETY: copies of the caller's query, and nodes made here.
    unsafe {
        let here: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let outer = above(query);
        (*outer).hasAggs = false;
        (*outer).hasWindowFuncs = false;
        (*outer).hasTargetSRFs = false;
        (*outer).groupClause = null_mut();
        (*outer).havingQual = null_mut();
        (*outer).windowClause = null_mut();
        if is_whole {
            (*outer).distinctClause = null_mut();
            (*outer).hasDistinctOn = false;
        }
        // What is sorted by here must come along.
        let clauses = cells::<SortGroupClause>((*outer).sortClause)
            .chain(cells::<SortGroupClause>((*outer).distinctClause));
        let sorted: Vec<u32> = clauses.map(|clause| (*clause).tleSortGroupRef).collect();
        let (mut sent, mut left, mut made) = (null_mut(), Vec::new(), null_mut());
        let mut number = 0;
        for entry in cells::<pg_sys::TargetEntry>((*here).targetList) {
            let is_wanted = !(*entry).resjunk || sorted.contains(&(*entry).ressortgroupref);
            if !is_wanted {
                left.push(entry);
                continue;
            }
            number += 1;
            let expression: *mut Node = (*entry).expr.cast();
            let variable = column_like(1, number, expression);
            let shown: *mut pg_sys::TargetEntry = pg_sys::copyObjectImpl(entry.cast()).cast();
            (*shown).expr = variable.cast();
            (*shown).resno = number;
            made = pg_sys::lappend(made, shown.cast());
            (*entry).resjunk = false;
            (*entry).resno = number;
            let name = string_node(format!("c{number}").as_bytes());
            (*entry).resname = (*name.cast::<pg_sys::String>()).sval;
            sent = pg_sys::lappend(sent, entry.cast());
        }
        for entry in left {
            number += 1;
            (*entry).resno = number;
            sent = pg_sys::lappend(sent, entry.cast());
        }
        (*here).targetList = sent;
        (*outer).targetList = made;
        (*here).limitCount = first_rows(query);
        (*here).limitOffset = null_mut();
        let is_cut = !(*here).limitCount.is_null();
        if !is_cut && !(*here).hasDistinctOn {
            (*here).sortClause = null_mut();
        }
        let there = pg_sys::copyObjectImpl(here.cast()).cast();
        Parts { here, there, outer, states: Vec::new() }
    }
}

/// How many rows of each node are enough: LIMIT and OFFSET together, as far as a bigint goes.
unsafe fn first_rows(query: *const Query) -> *mut Node {
    // SAFETY: expressions of the caller's query, of type bigint.
    unsafe {
        let (count, offset) = ((*query).limitCount, (*query).limitOffset);
        if count.is_null() || offset.is_null() {
            return pg_sys::copyObjectImpl(count.cast()).cast();
        }
        let numeric = |value: *mut Node| {
            let value = pg_sys::copyObjectImpl(value.cast()).cast();
            call(pg_sys::F_NUMERIC_INT8, pg_sys::NUMERICOID, &[value])
        };
        let sum = [numeric(count), numeric(offset)];
        let sum = call(pg_sys::F_NUMERIC_ADD, pg_sys::NUMERICOID, &sum);
        let both = [sum, numeric(number_const(pg_sys::INT8OID, i64::MAX))];
        let smaller = call(pg_sys::F_NUMERIC_SMALLER, pg_sys::NUMERICOID, &both);
        let bounded = call(pg_sys::F_INT8_NUMERIC, pg_sys::INT8OID, &[smaller]);
        pg_sys::eval_const_expressions(null_mut(), bounded)
    }
}

/// A call of a function of PostgreSQL's own.
unsafe fn call(function: u32, result: pg_sys::Oid, arguments: &[*mut Node]) -> *mut Node {
    let none = pg_sys::InvalidOid;
    let form = pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
    // SAFETY: valid expressions.
    unsafe {
        let arguments = list_of(arguments.iter().copied());
        pg_sys::makeFuncExpr(pg_sys::Oid::from(function), result, arguments, none, none, form)
            .cast()
    }
}

/// Splits a query so that the nodes group their rows and return the aggregates' transition states.
///
/// # Safety
/// `query` is a valid SELECT; it is not changed.
pub unsafe fn send_groups(query: *mut Query) -> Option<Parts> {
    // SAFETY: `query` is a valid SELECT, and only copies of it are changed.
    unsafe {
        let q = &*query;
        let mut lift = Lift::new(Kind::Groups, query);
        let mut clauses = Vec::new();
        for clause in cells::<SortGroupClause>(q.groupClause) {
            let entry = pg_sys::get_sortgroupref_tle((*clause).tleSortGroupRef, q.targetList);
            let expression: *mut Node = flat(query, (*entry).expr.cast());
            if !lift.group_by(expression) {
                return None;
            }
            clauses.push((expression, clause));
        }
        let given = lift.len();
        let outer = above(query);
        (*outer).targetList = lift.lift(flat(query, (*outer).targetList.cast())).cast();
        let (of_rows, of_groups): (Vec<_>, Vec<_>) = conjuncts(flat(query, (*outer).havingQual))
            .into_iter()
            .partition(|it| filters_rows(q, *it) && lift.ships(*it));
        (*outer).havingQual = lift.lift(all_of(of_groups));
        if lift.refusal.is_some() || lift.len() == 0 {
            return None;
        }
        let (here_list, there_list) = lift.target_lists();
        let here = fragment(query, here_list);
        let from = (*here).jointree;
        (*from).quals = pg_sys::make_and_qual((*from).quals, all_of(of_rows));
        (*here).hasAggs = q.hasAggs;
        let mut keys: *mut List = null_mut();
        for (number, wanted) in lift.keys_from(0) {
            let known = clauses.iter().find(|(e, _)| pg_sys::equal((*e).cast(), wanted.cast()));
            let clause: *mut SortGroupClause = match known {
                Some((_, clause)) => pg_sys::copyObjectImpl((*clause).cast()).cast(),
                None if has_equality(wanted) => clause_for(wanted),
                None => return None,
            };
            (*clause).tleSortGroupRef = number as pg_sys::Index;
            keys = pg_sys::lappend(keys, clause.cast());
        }
        // Grouping sets may have one column that can only be sorted and another only hashed.
        if !pg_sys::grouping_is_sortable(keys) && !pg_sys::grouping_is_hashable(keys) {
            return None;
        }
        (*here).groupClause = keys;
        // Within other expressions a key without columns is not replaced, so it would not be null in totals.
        let has_no_column = |(_, key): &(i16, *mut Node)| !pg_sys::contain_vars_of_level(*key, 0);
        if !q.groupingSets.is_null() && lift.keys_from(0).iter().any(has_no_column) {
            return None;
        }
        // Columns that come along by functional dependence are grouped by here, too. Others would split groups.
        let may_add_keys = q.groupingSets.is_null() && !q.constraintDeps.is_null();
        if !may_add_keys && !lift.keys_from(given).is_empty() {
            return None;
        }
        for (number, wanted) in lift.keys_from(given) {
            let column = lift.lift(wanted);
            add_group(outer, column, clause_for(wanted), number);
        }
        let there: *mut Query = pg_sys::copyObjectImpl(here.cast()).cast();
        (*there).targetList = there_list;
        Some(Parts { here, there, outer, states: lift.states })
    }
}

unsafe fn add_group(
    outer: *mut Query,
    column: *mut Node,
    clause: *mut SortGroupClause,
    number: i16,
) {
    // SAFETY: `outer` and `clause` are valid nodes that the caller owns.
    unsafe {
        let entries = cells::<pg_sys::TargetEntry>((*outer).targetList);
        let reference = entries.map(|entry| (*entry).ressortgroupref).max().unwrap_or(0) + 1;
        let count = cells::<pg_sys::TargetEntry>((*outer).targetList).count() as i16;
        let name = string_node(format!("c{number}").as_bytes());
        let name = (*name.cast::<pg_sys::String>()).sval;
        let entry = pg_sys::makeTargetEntry(column.cast(), count + 1, name, true);
        (*entry).ressortgroupref = reference;
        (*outer).targetList = pg_sys::lappend((*outer).targetList, entry.cast());
        (*clause).tleSortGroupRef = reference;
        (*outer).groupClause = pg_sys::lappend((*outer).groupClause, clause.cast());
    }
}

/// The nodes return their rows, as far as they can be joined and filtered on the remote side.
///
/// # Safety
/// `query` is a valid SELECT; it is not changed.
pub unsafe fn send_rows(query: *mut Query) -> Result<Parts, Error> {
    // SAFETY: `query` is a valid SELECT, and only copies of it are changed.
    unsafe {
        let q = &*query;
        let mut lift = Lift::new(Kind::Rows, query);
        let outer = above(query);
        let (mut sent, mut kept) = (null_mut(), null_mut());
        let condition = flat(query, (*q.jointree).quals);
        for part in cells::<Node>(pg_sys::make_ands_implicit(condition.cast())) {
            let list = if lift.ships(part) { &mut sent } else { &mut kept };
            *list = pg_sys::lappend(*list, part.cast());
        }
        (*outer).targetList = lift.lift(flat(query, (*outer).targetList.cast())).cast();
        (*outer).havingQual = lift.lift(flat(query, (*outer).havingQual));
        if !kept.is_null() {
            let kept = pg_sys::make_ands_explicit(kept).cast();
            (*(*outer).jointree).quals = lift.lift(kept);
        }
        if let Some(reason) = lift.refusal {
            return refuse(reason);
        }
        let (here_list, there_list) = lift.target_lists();
        let here = fragment(query, here_list);
        (*(*here).jointree).quals = match sent.is_null() {
            true => null_mut(),
            false => pg_sys::make_ands_explicit(sent).cast(),
        };
        let there: *mut Query = pg_sys::copyObjectImpl(here.cast()).cast();
        (*there).targetList = there_list;
        return_once(outer, here);
        return_once(outer, there);
        Ok(Parts { here, there, outer, states: Vec::new() })
    }
}

/// An expression without the names that joins give to columns.
unsafe fn flat(query: *mut Query, expression: *mut Node) -> *mut Node {
    if expression.is_null() {
        return expression;
    }
    // SAFETY: an expression or list of that query.
    unsafe { compat::without_joins(query, expression) }
}

/// `SELECT columns FROM … WHERE …` of the query, and nothing more.
unsafe fn fragment(query: *mut Query, columns: *mut List) -> *mut Query {
    // SAFETY: a copy of the caller's query.
    unsafe {
        let here: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        (*here).targetList = columns;
        (*here).hasAggs = false;
        (*here).hasWindowFuncs = false;
        (*here).hasTargetSRFs = false;
        (*here).hasDistinctOn = false;
        (*here).groupDistinct = false;
        (*here).limitOption = pg_sys::LimitOption::LIMIT_OPTION_COUNT;
        for list in [
            &raw mut (*here).constraintDeps,
            &raw mut (*here).groupClause,
            &raw mut (*here).groupingSets,
            &raw mut (*here).windowClause,
            &raw mut (*here).distinctClause,
            &raw mut (*here).sortClause,
        ] {
            *list = null_mut();
        }
        (*here).havingQual = null_mut();
        (*here).limitCount = null_mut();
        (*here).limitOffset = null_mut();
        here
    }
}

/// The query with nothing in its FROM yet.
unsafe fn above(query: *mut Query) -> *mut Query {
    // SAFETY: a copy of the caller's query; new nodes are allocated here.
    unsafe {
        let outer: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        (*outer).rtable = null_mut();
        (*outer).cteList = null_mut();
        (*outer).jointree = from_first();
        outer
    }
}
