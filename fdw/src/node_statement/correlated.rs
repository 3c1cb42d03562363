//! Sub-selects that aggregate rows that were read first, for each row of the query around them.
//!
//! There is no index on such rows: PostgreSQL would go through all of them for each row around. So they
//! are grouped by what they are compared with, once, and joined.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg::compat::{self, Clause, Clauses};
use pg::lists::{cells, list_of};
use pg::nodes::{column_like, make_node, number_const};
use pg::strings::string_node;
use pg::walk::{Step, any, replace_nodes, walk_expression};
use pgrx::pg_sys::{self, Aggref, Node, NodeTag, OpExpr, Query, RTEKind, RangeTblEntry, SubLink};

use super::grouping::{clause_for, has_equality};
use crate::router::gather::FROM_PARAMETERS;
use crate::router::merge::conjuncts;
use crate::router::rows::subquery_entry;
use crate::types::is_builtin;

/// Aggregates that are NULL if there are no rows.
const NULL_OF_NOTHING: [&CStr; 11] = [
    c"sum",
    c"avg",
    c"min",
    c"max",
    c"bool_and",
    c"bool_or",
    c"every",
    c"array_agg",
    c"string_agg",
    c"json_agg",
    c"jsonb_agg",
];

/// Joins a query with what its conditions compare to such sub-selects.
///
/// # Safety
/// `query` is the caller's own copy, a SELECT.
pub unsafe fn join_with_selects(query: *mut Query) {
    // SAFETY: `query` is the caller's own copy, a SELECT.
    unsafe {
        let from = (*query).jointree;
        let mut conditions = Vec::new();
        for condition in conjuncts((*from).quals) {
            match joined(query, condition) {
                Some(parts) => {
                    pgrx::debug2!("rewrite: a correlated aggregate becomes a join");
                    conditions.extend(parts);
                }
                None => conditions.push(condition),
            }
        }
        if !conditions.is_empty() {
            (*from).quals = pg_sys::make_ands_explicit(list_of(conditions)).cast();
        }
    }
}

/// The groups that a sub-select is read from.
pub struct Groups {
    /// The range table index that the groups get.
    pub index: i32,
    /// The index of the outer join whose nullable side the groups are, if any.
    pub join: Option<i32>,
    /// The sub-select.
    pub link: *mut SubLink,
    /// The output columns: first the grouping keys, then the aggregates.
    pub columns: Vec<*mut Node>,
    /// Whether the groups can provide everything found so far.
    pub is_usable: bool,
}

/// Replaces a condition's sub-select with a new entry of the query. Returns the join conditions and the new condition.
unsafe fn joined(query: *mut Query, condition: *mut Node) -> Option<Vec<*mut Node>> {
    // SAFETY: parts of the caller's copy; casts follow the tags.
    unsafe {
        let link = only_select(condition)?;
        let inner: *mut Query = (*link).subselect.cast();
        if !aggregates_what_was_read(inner) {
            return None;
        }
        let index = cells::<RangeTblEntry>((*query).rtable).count() as i32 + 1;
        let (mut groups, mut own, mut parts) =
            (Groups::of(link, index, None), Vec::new(), Vec::new());
        for part in conjuncts((*(*inner).jointree).quals) {
            if !pg_sys::contain_vars_of_level(part, 1) {
                own.push(part);
                continue;
            }
            parts.push(groups.compare(part)?);
        }
        let keys = groups.columns.len();
        if keys == 0 {
            return None;
        }
        let condition = groups.put_into(condition);
        // Without a group there is NULL, and the condition does not hold.
        if !groups.is_usable
            || groups.columns.len() == keys
            || pg_sys::contain_nonstrict_functions(condition)
            || compares_with_array(condition)
        {
            return None;
        }
        parts.push(condition);
        let select = select(inner, own, &groups.columns, keys);
        let reference = add_entry(query, select);
        let from = (*query).jointree;
        (*from).fromlist = pg_sys::lappend((*from).fromlist, reference.cast());
        Some(parts)
    }
}

/// Whether there is an ANY or ALL over an array. It is not strict if the array is empty, which PostgreSQL 15.18
/// overlooks.
unsafe fn compares_with_array(node: *mut Node) -> bool {
    // SAFETY: `node` is null or valid.
    unsafe { walk_expression(node, any(NodeTag::T_ScalarArrayOpExpr)) }
}

/// The sub-selects of an expression or list.
///
/// # Safety
/// `expression` is null or valid.
pub unsafe fn selects_in(expression: *mut Node) -> Vec<*mut SubLink> {
    let mut found: Vec<*mut SubLink> = Vec::new();
    // SAFETY: `expression` is null or valid; casts follow the tags.
    unsafe {
        walk_expression(expression, |node, tag| match tag {
            NodeTag::T_SubLink => {
                found.push(node.cast());
                Step::Skip
            }
            _ => Step::Enter,
        })
    };
    found
}

/// The one sub-select of a condition, if it is a value.
unsafe fn only_select(condition: *mut Node) -> Option<*mut SubLink> {
    // SAFETY: a valid condition.
    match unsafe { selects_in(condition) }.as_slice() {
        // SAFETY: `link` is a node of the valid condition.
        [link] if unsafe { (**link).subLinkType } == pg_sys::SubLinkType::EXPR_SUBLINK => {
            Some(*link)
        }
        _ => None,
    }
}

/// Whether a query does nothing but aggregate rows that were read first.
unsafe fn aggregates_what_was_read(query: *mut Query) -> bool {
    // SAFETY: a valid query; casts follow the tags.
    unsafe {
        let q = &*query;
        let clauses = Clauses::of_query(q);
        let mut entries = cells::<RangeTblEntry>(q.rtable);
        let (Some(entry), None) = (entries.next(), entries.next()) else { return false };
        clauses.has(Clause::Aggregate)
            && clauses.are_among(&[Clause::Aggregate])
            && (*entry).rtekind == RTEKind::RTE_SUBQUERY
            && (*(*entry).subquery).querySource == FROM_PARAMETERS
            && cells::<Node>((*q.jointree).fromlist).count() == 1
            && cells::<pg_sys::TargetEntry>(q.targetList).count() == 1
            && !pg_sys::contain_volatile_functions(query.cast())
    }
}

impl Groups {
    /// Groups that have no columns yet.
    pub fn of(link: *mut SubLink, index: i32, join: Option<i32>) -> Groups {
        Groups { index, join, link, columns: Vec::new(), is_usable: true }
    }

    /// What a comparison of the rows with one around them becomes; `None` if they cannot be grouped by it.
    ///
    /// # Safety
    /// `condition` is a condition of the sub-select.
    pub unsafe fn compare(&mut self, condition: *mut Node) -> Option<*mut Node> {
        // SAFETY: `condition` is a condition of the sub-select; casts follow the tags.
        unsafe {
            if (*condition).type_ != NodeTag::T_OpExpr {
                return None;
            }
            let comparison: *mut OpExpr = pg_sys::copyObjectImpl(condition.cast()).cast();
            let mut sides = cells::<Node>((*comparison).args);
            let (left, right) = (sides.next()?, sides.next()?);
            let is_around = |side: *mut Node| pg_sys::contain_vars_of_level(side, 1);
            let is_inside = |side: *mut Node| pg_sys::contain_vars_of_level(side, 0);
            let own = match (is_around(left), is_around(right)) {
                (true, false) if !is_inside(left) => right,
                (false, true) if !is_inside(right) => left,
                _ => return None,
            };
            let kind = pg_sys::exprType(own);
            let is_equality = is_builtin(kind)
                && has_equality(own)
                && pg_sys::op_hashjoinable((*comparison).opno, pg_sys::exprType(left))
                && pg_sys::equality_ops_are_compatible((*comparison).opno, (*clause_for(own)).eqop)
                && (*comparison).inputcollid == pg_sys::exprCollation(own);
            if !is_equality || !is_inside(own) {
                return None;
            }
            let column = self.column(own);
            let around = if own == left { right } else { left };
            pg_sys::IncrementVarSublevelsUp(around, -1, 1);
            let sides = if own == left { [column, around] } else { [around, column] };
            (*comparison).args = list_of(sides);
            Some(comparison.cast())
        }
    }

    /// An expression of the query around, with the groups' columns in place of the sub-select.
    ///
    /// # Safety
    /// `expression` is a valid expression or list.
    pub unsafe fn put_into<T>(&mut self, expression: *mut T) -> *mut T {
        // SAFETY: `expression` is a valid expression or list; casts follow the tags.
        unsafe {
            replace_nodes(expression.cast(), |node, tag| match tag {
                NodeTag::T_SubLink if node == self.link.cast() => {
                    let inner: *mut Query = (*self.link).subselect.cast();
                    let output = cells::<pg_sys::TargetEntry>((*inner).targetList).next()?;
                    // The value moves into the query around, whose columns it may use beside its aggregates.
                    let value = self.put_into((*output).expr.cast());
                    pg_sys::IncrementVarSublevelsUp(value, -1, 1);
                    Some(value)
                }
                NodeTag::T_SubLink => Some(node),
                NodeTag::T_Aggref => Some(self.aggregate(node.cast())),
                _ => None,
            })
            .cast()
        }
    }

    /// The expression that replaces an aggregate of the sub-select. The count of a missing group is 0.
    unsafe fn aggregate(&mut self, call: *mut Aggref) -> *mut Node {
        // SAFETY: a valid call; new nodes are allocated here.
        unsafe {
            let name = pg_sys::get_func_name((*call).aggfnoid);
            let name = if name.is_null() { c"" } else { CStr::from_ptr(name) };
            let counts = self.join.is_some() && name == c"count";
            self.is_usable &= (*call).agglevelsup == 0
                && is_builtin((*call).aggfnoid)
                && !pg_sys::contain_vars_of_level(call.cast(), 1)
                && (counts || NULL_OF_NOTHING.contains(&name));
            let column = self.column(call.cast());
            if let Some(join) = self.join {
                compat::may_be_null(column.cast(), join);
            }
            if !counts {
                return column;
            }
            let filled: *mut pg_sys::CoalesceExpr = make_node(NodeTag::T_CoalesceExpr);
            (*filled).coalescetype = pg_sys::INT8OID;
            (*filled).args = list_of([column, number_const(pg_sys::INT8OID, 0)]);
            (*filled).location = -1;
            filled.cast()
        }
    }

    /// A column of the groups.
    unsafe fn column(&mut self, value: *mut Node) -> *mut Node {
        // SAFETY: an expression of the sub-select.
        unsafe {
            let known = self.columns.iter().position(|c| pg_sys::equal((*c).cast(), value.cast()));
            let at = known.unwrap_or_else(|| {
                self.columns.push(value);
                self.columns.len() - 1
            });
            column_like(self.index, at as i16 + 1, value)
        }
    }
}

/// `SELECT columns FROM … GROUP BY the first ones`.
///
/// # Safety
/// `inner` is a sub-select; conditions and columns are expressions of it.
pub unsafe fn select(
    inner: *mut Query,
    conditions: Vec<*mut Node>,
    columns: &[*mut Node],
    keys: usize,
) -> *mut Query {
    // SAFETY: a copy, and nodes made here.
    unsafe {
        let select: *mut Query = pg_sys::copyObjectImpl(inner.cast()).cast();
        (*(*select).jointree).quals = match conditions.is_empty() {
            true => std::ptr::null_mut(),
            false => pg_sys::make_ands_explicit(list_of(conditions)).cast(),
        };
        let (mut outputs, mut groups) = (Vec::new(), Vec::new());
        for (number, column) in (1i16..).zip(columns) {
            let name = string_node(format!("c{number}").as_bytes());
            let label = (*name.cast::<pg_sys::String>()).sval;
            let output = pg_sys::makeTargetEntry((*column).cast(), number, label, false);
            if number as usize <= keys {
                let clause = clause_for(*column);
                (*clause).tleSortGroupRef = number as pg_sys::Index;
                (*output).ressortgroupref = number as pg_sys::Index;
                groups.push(clause);
            }
            outputs.push(output);
        }
        (*select).targetList = list_of(outputs);
        (*select).groupClause = list_of(groups);
        select
    }
}

/// Adds a subquery to the range table, and returns a reference to it for the join tree.
///
/// # Safety
/// `query` is the caller's own copy; `subquery` is valid and its outputs have names.
pub unsafe fn add_entry(query: *mut Query, subquery: *mut Query) -> *mut pg_sys::RangeTblRef {
    // SAFETY: `query` is the caller's own copy; `subquery` is valid and its outputs have names; new nodes are allocated
    // here.
    unsafe {
        (*query).rtable =
            pg_sys::lappend((*query).rtable, subquery_entry(c"grouped", subquery).cast());
        let reference: *mut pg_sys::RangeTblRef = make_node(NodeTag::T_RangeTblRef);
        (*reference).rtindex = cells::<RangeTblEntry>((*query).rtable).count() as i32;
        reference
    }
}
