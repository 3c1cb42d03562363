//! A table that is read first, and what is asked of it.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::compat::{self, Clause, Clauses};
use pg::lists::{cells, entry_at, list_of};
use pg::nodes;
use pg::nodes::make_node;
use pg::walk::{Step, walk_expression, walk_levels};
use pgrx::pg_sys::{self, BoolExprType, JoinType, Node, NodeTag, Query, RTEKind};

use super::distinct::is_same_if_equal;
use super::filters::filters_of;
use super::grouping::clause_for;
use super::query_checks::{can_be_read_twice, refers_to_outer_query, uses_outer_queries};
use crate::router::column_names::has_join_alias;
use crate::router::column_ref::{ColumnRef, OwnColumn};
use crate::router::gather::put_apart;
use crate::router::merge::conjuncts;
use crate::router::security::is_always_there;
use crate::types::equality_operator;

/// Puts parameters from number `first` on in place of an entry of the range table, whose rows are read
/// first. Returns the query that reads them, or `None` if that cannot be.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn put_entry_apart(query: *mut Query, index: u32, first: i32) -> Option<*mut Query> {
    // SAFETY: `query` is the caller's own copy.
    unsafe {
        let entry = entry_at((*query).rtable, index);
        let stands_alone = Clauses::of_entry(&*entry).all(|clause| match clause {
            Clause::Table | Clause::Only | Clause::WithReference => true,
            // The copy of the entry keeps these.
            Clause::Policy | Clause::Barrier => true,
            Clause::Subquery => !refers_to_outer_query((*entry).subquery),
            // A table is lateral if its sample depends on another table.
            Clause::Lateral => (*entry).tablesample.is_null(),
            Clause::Sample => !uses_outer_queries((*entry).tablesample.cast()),
            _ => false,
        });
        if !stands_alone || has_join_alias(query) {
            return None;
        }
        let mut conditions = Vec::new();
        let is_subquery = (*entry).rtekind == RTEKind::RTE_SUBQUERY;
        let filters = if is_subquery { filters_of(query, index) } else { Vec::new() };
        if let Some(place) = place_of_conditions((*query).jointree.cast(), index) {
            // What is asked of the entry alone need not be asked again.
            let (its, rest): (Vec<_>, Vec<_>) =
                conjuncts(*place).into_iter().partition(|part| is_about(*part, index));
            conditions.extend(rest.iter().filter_map(|part| implied(*part, index)));
            conditions.extend(its);
            *place = all_of(rest);
        }
        let conditions = pg_sys::list_union(list_of(conditions), list_of(filters));
        let read = columns_read(query, index)?;
        put_apart(query, index, &read, conditions, first)
    }
}

/// Whether a source returns the values of a column. It returns NULL for those that the query does not read.
///
/// # Safety
/// `source` comes from [`put_entry_apart`], for an entry that has this column.
pub unsafe fn is_read_by(source: *mut Query, number: i16) -> bool {
    // SAFETY: such a source has an output for each column of its entry.
    unsafe {
        let output = pg_sys::get_tle_by_resno((*source).targetList, number);
        (*(*output).expr).type_ != NodeTag::T_Const
    }
}

/// Has a source read only rows that meet more conditions, on columns of the entry that it was made of.
///
/// # Safety
/// `source` comes from [`put_entry_apart`], for the entry `index`; the conditions are the caller's own.
pub unsafe fn add_source_conditions(source: *mut Query, index: u32, conditions: Vec<*mut Node>) {
    // SAFETY: `source` is a valid query, and the conditions are the caller's own.
    unsafe {
        let from = (*source).jointree;
        for condition in conditions {
            pg_sys::ChangeVarNodes(condition, index as i32, 1, 0);
            (*from).quals = pg_sys::make_and_qual((*from).quals, condition);
        }
    }
}

/// Has a source return each row once, if it has one column, of which equal values are the same.
///
/// # Safety
/// `source` returns arrays.
pub unsafe fn read_each_once(source: *mut Query) {
    // SAFETY: `source` returns arrays; casts follow the tags.
    unsafe {
        let columns = cells::<pg_sys::TargetEntry>((*source).targetList)
            .map(|output| (*output).expr.cast::<pg_sys::Aggref>())
            .filter(|call| (**call).xpr.type_ == NodeTag::T_Aggref);
        let columns: Vec<_> = columns.collect();
        let [call] = columns.as_slice() else { return };
        let Some(argument) = cells::<pg_sys::TargetEntry>((**call).args).next() else { return };
        if is_same_if_equal((*argument).expr.cast()) {
            let clause = clause_for((*argument).expr.cast());
            (*argument).ressortgroupref = 1;
            (*clause).tleSortGroupRef = 1;
            (**call).aggdistinct = list_of([clause]);
        }
    }
}

/// What returns one column of the rows that meet the conditions on an entry alone, as an array; `None`
/// if there are no such conditions, or if the query may find other values: in another sample, or in the new version
/// of a row that it has waited for.
///
/// # Safety
/// `query` is valid; it is not changed.
pub unsafe fn values_of_column(query: *mut Query, index: u32, number: i16) -> Option<*mut Query> {
    // SAFETY: `query` is valid, and only a copy is changed.
    unsafe {
        let is_target = (*query).resultRelation as u32 == index;
        if has_join_alias(query) || is_target || !can_be_read_twice(query, index as i32) {
            return None;
        }
        let copy: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let place = place_of_conditions((*copy).jointree.cast(), index)?;
        let all = conjuncts(*place);
        let its = all.iter().copied().filter(|part| can_be_asked_of(*part, index));
        let conditions: Vec<_> =
            its.chain(all.iter().filter_map(|part| implied(*part, index))).collect();
        if conditions.is_empty() {
            return None;
        }
        let list = list_of(conditions);
        let source = put_apart(copy, index, &[i32::from(number)], list, 1)?;
        // Keep only the column that is read.
        let output = cells::<pg_sys::TargetEntry>((*source).targetList).nth(number as usize - 1)?;
        (*output).resno = 1;
        (*source).targetList = pg_sys::lappend(null_mut(), output.cast());
        read_each_once(source);
        Some(source)
    }
}

/// Where the conditions stand that say which rows of an entry count.
unsafe fn place_of_conditions(item: *mut Node, index: u32) -> Option<*mut *mut Node> {
    // SAFETY: a join tree; casts follow the tags.
    unsafe {
        match (*item).type_ {
            NodeTag::T_FromExpr => {
                let from: *mut pg_sys::FromExpr = item.cast();
                if is_always_there(item, index) {
                    return Some(&raw mut (*from).quals);
                }
                cells::<Node>((*from).fromlist).find_map(|item| place_of_conditions(item, index))
            }
            NodeTag::T_JoinExpr => {
                let join: *mut pg_sys::JoinExpr = item.cast();
                let nullable = match (*join).jointype {
                    JoinType::JOIN_LEFT => (*join).rarg,
                    JoinType::JOIN_RIGHT => (*join).larg,
                    _ => null_mut(),
                };
                if !nullable.is_null() && is_always_there(nullable, index) {
                    return Some(&raw mut (*join).quals);
                }
                place_of_conditions((*join).larg, index)
                    .or_else(|| place_of_conditions((*join).rarg, index))
            }
            _ => None,
        }
    }
}

/// Brings the conditions of a query, and of those in it, to the form that the rest of this module reads:
/// without the names that joins give to columns, and with what is common to all parts of an OR in front
/// of it.
///
/// # Safety
/// `query` is the caller's own copy.
pub unsafe fn normalize_conditions(query: *mut Query) {
    let mut around: Vec<*mut Query> = Vec::new();
    // SAFETY: `query` is the caller's own copy, and the casts follow the tags.
    unsafe {
        walk_levels(query.cast(), 0, |node, tag, depth| {
            around.truncate(depth as usize);
            around.extend((tag == NodeTag::T_Query).then_some(node.cast()));
            let place = match tag {
                NodeTag::T_FromExpr => &raw mut (*node.cast::<pg_sys::FromExpr>()).quals,
                NodeTag::T_JoinExpr => &raw mut (*node.cast::<pg_sys::JoinExpr>()).quals,
                _ => return Step::Enter,
            };
            if let Some(&query) = around.last().filter(|_| !(*place).is_null()) {
                // A join's alias hides the names of its tables, so their columns could not be printed.
                if !has_join_alias(query) {
                    *place = compat::without_joins(query, *place);
                }
                *place = pg_sys::canonicalize_qual((*place).cast(), false).cast();
            }
            Step::Enter
        });
    }
}

/// Whether a condition reads one entry of the range table and nothing else, by itself.
unsafe fn is_about(condition: *mut Node, index: u32) -> bool {
    // SAFETY: a valid condition.
    unsafe { !pg_sys::checkExprHasSubLink(condition) && can_be_asked_of(condition, index) }
}

/// Whether a condition reads only the entry `index`. It may contain uncorrelated sub-selects.
unsafe fn can_be_asked_of(condition: *mut Node, index: u32) -> bool {
    // SAFETY: a valid condition.
    unsafe {
        let columns = OwnColumn::all_in(condition);
        !columns.is_empty()
            && columns.iter().all(|column| column.entry == index)
            && !pg_sys::contain_volatile_functions(condition)
            && !uses_outer_queries(condition)
            && !selects_by_row(condition)
    }
}

/// Whether a condition has sub-selects that refer to what is around them.
unsafe fn selects_by_row(node: *mut Node) -> bool {
    // SAFETY: `node` is null or valid, and casts follow the tags.
    unsafe {
        walk_expression(node, |node, tag| match tag {
            NodeTag::T_SubLink
                if refers_to_outer_query((*node.cast::<pg_sys::SubLink>()).subselect.cast()) =>
            {
                Step::Found
            }
            _ => Step::Enter,
        })
    }
}

/// The condition on one entry that an OR implies, if each of its arms has one.
unsafe fn implied(condition: *mut Node, index: u32) -> Option<*mut Node> {
    // SAFETY: a valid condition; the cast follows the tag; new nodes are allocated here.
    unsafe {
        let any: *mut pg_sys::BoolExpr = condition.cast();
        if (*condition).type_ != NodeTag::T_BoolExpr || (*any).boolop != BoolExprType::OR_EXPR {
            return None;
        }
        let mut parts = null_mut();
        for part in cells::<Node>((*any).args) {
            let its: Vec<_> =
                conjuncts(part).into_iter().filter(|part| is_about(*part, index)).collect();
            if its.is_empty() {
                return None;
            }
            parts = pg_sys::lappend(parts, all_of(its).cast());
        }
        Some(pg_sys::make_orclause(parts).cast())
    }
}

/// Conditions as one; null if there are none.
///
/// # Safety
/// The conditions are valid.
pub unsafe fn all_of(conditions: Vec<*mut Node>) -> *mut Node {
    // SAFETY: valid conditions.
    unsafe {
        let list = list_of(conditions);
        if list.is_null() { null_mut() } else { pg_sys::make_ands_explicit(list).cast() }
    }
}

/// `column = ANY (parameter)`; `None` if the values are of another type. The `location` is
/// [`IMPLIED`](super::lists::IMPLIED) or -1.
///
/// # Safety
/// The column is one of a table in a valid query.
pub unsafe fn is_one_of(
    column: *mut pg_sys::Var,
    parameter: i32,
    location: i32,
) -> Option<*mut Node> {
    // SAFETY: the column is one of a table in a valid query; new nodes are allocated here.
    unsafe {
        let v = &*column;
        let array = pg_sys::get_array_type(v.vartype);
        let operator = equality_operator(v.vartype)?;
        if array == pg_sys::InvalidOid {
            return None;
        }
        let value = nodes::parameter(parameter, (array, -1, pg_sys::get_typcollation(array)));
        let any: *mut pg_sys::ScalarArrayOpExpr = make_node(NodeTag::T_ScalarArrayOpExpr);
        (*any).opno = operator;
        (*any).opfuncid = pg_sys::get_opcode(operator);
        (*any).useOr = true;
        (*any).inputcollid = v.varcollid;
        (*any).location = location;
        (*any).args = list_of([column.cast::<Node>(), value.cast()]);
        Some(any.cast())
    }
}

/// The columns of the entry `index` that a query reads anywhere; `None` if it reads the whole row or a
/// system column.
///
/// # Safety
/// `query` is valid.
pub unsafe fn columns_read(query: *mut Query, index: u32) -> Option<Vec<i32>> {
    let (mut columns, mut found) = (Vec::new(), Vec::new());
    // SAFETY: the query is valid, and each of its columns names an entry of its range table.
    unsafe {
        walk_levels(query.cast(), pg_sys::QTW_IGNORE_JOINALIASES, |node, tag, depth| {
            if tag == NodeTag::T_Query && depth > 0 {
                columns.extend(ColumnRef::all_in(node, 1));
                return Step::Skip;
            }
            columns.extend(OwnColumn::of(node));
            Step::Enter
        });
        while let Some(column) = columns.pop() {
            let entry = entry_at((*query).rtable, column.entry);
            let number = column.is_ordinary().then_some(i32::from(column.number));
            if (*entry).rtekind == RTEKind::RTE_JOIN {
                // A join's column is a column of one of its sides, or made of both.
                let source = pg_sys::list_nth((*entry).joinaliasvars, number? - 1);
                columns.extend(OwnColumn::all_in(source.cast()));
            } else if column.entry == index {
                found.push(number?);
            }
        }
    }
    Some(found)
}
