//! Sub-selects over sharded tables, in a query that has none of its own.
//!
//! Each row of such a query would ask all nodes for its sub-select's rows. So they are asked once, for
//! what goes with any row:
//! - `EXISTS (SELECT FROM sharded WHERE condition)` reads a subquery of the rows that meet one;
//! - `IN (SELECT column FROM sharded)` has the nodes return each value once;
//! - a sub-select that aggregates becomes an outer join with groups.
//!
//! Each such subquery is a query of its own, which the nodes answer for their partitions.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::Error;
use pg::compat::{Clause, Clauses};
use pg::lists::{cells, list_of};
use pg::nodes::{make_node, type_of};
use pg::walk::{Step, replace_nodes, walk_expression};
use pgrx::pg_sys::{self, Node, NodeTag, Query, RTEKind, RangeTblEntry, SubLink, SubLinkType};

use super::correlated::{Groups, add_entry, select, selects_in};
use super::distinct::return_each_once;
use super::gather::MOST_ROWS;
use super::outer_joins::{exists, is_of_tables, is_sharded_table, parts};
use super::query_checks::{no_limit, refers_to_outer_query, refused};
use super::split::{Place, split};
use super::tables::rows_of;
use crate::router::column_names::has_join_alias;
use crate::router::column_ref::{ColumnRef, OwnColumn, repointed};
use crate::router::rows::{select_from, subquery_entry};

/// The clauses that a query may have besides those that shape its result: the rows of FROM and WHERE stay the same.
const HANDLED: &[Clause] = &[
    Clause::Update,
    Clause::Delete,
    Clause::Returning,
    Clause::CheckOption,
    Clause::With,
    Clause::RecursiveWith,
    Clause::SubSelect,
];

/// Rewrites such sub-selects so that the nodes are asked once. Returns whether any was rewritten.
///
/// # Safety
/// `query` is the caller's own copy of a valid statement.
pub unsafe fn ask_once(query: *mut Query) -> Result<bool, Error> {
    // SAFETY: `query` is the caller's own copy of a valid statement; casts follow the tags.
    unsafe {
        let q = &mut *query;
        let clauses = Clauses::of_query(q);
        if !clauses.has(Clause::SubSelect) || !clauses.shape_result_or_are_among(HANDLED) {
            return Ok(false);
        }
        let mut items = cells::<Node>((*q.jointree).fromlist).peekable();
        if items.peek().is_none() || !items.all(|item| is_of_tables(query, item)) {
            return Ok(false);
        }
        for entry in cells::<RangeTblEntry>(q.rtable) {
            if is_sharded_table(entry)? {
                return Ok(false);
            }
        }
        // A writer that has waited for a row evaluates its sub-selects again for the new version,
        // whose values nobody has asked about.
        let is_rechecked = clauses.has(Clause::Update) || clauses.has(Clause::Delete);
        // What is asked once cannot depend on a row of a query further out.
        let cannot_be_repeated =
            is_rechecked || refers_to_outer_query(query) || has_join_alias(query);
        // Copy the query, because each join added below changes what it reads.
        let around: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        let mut has_changed = false;
        let targets = selects_in(q.targetList.cast()).into_iter().map(|link| (link, true));
        let filters = selects_in((*q.jointree).quals).into_iter().map(|link| (link, false));
        let guarded =
            [q.targetList.cast(), (*q.jointree).quals].map(|it| guarded_selects(it)).concat();
        for (link, is_shown) in targets.chain(filters).collect::<Vec<_>>() {
            has_changed |= match (*link).subLinkType {
                SubLinkType::ANY_SUBLINK => rewrite_in(link)?,
                _ if cannot_be_repeated => false,
                // Grouping sets put NULL into columns, which no row of FROM need have.
                SubLinkType::EXISTS_SUBLINK if !(is_shown && clauses.has(Clause::GroupingSets)) => {
                    rewrite_exists(around, link)?
                }
                SubLinkType::EXPR_SUBLINK if guarded.contains(&link) && may_fail(link) => false,
                SubLinkType::EXPR_SUBLINK if !(is_shown && clauses.is_grouped()) => {
                    rewrite_aggregate(query, around, link, is_shown)?
                }
                _ => false,
            };
        }
        Ok(has_changed)
    }
}

/// The sub-selects of an expression that CASE, COALESCE or OR leaves out for some rows.
///
/// SAFETY: `expression` is null or valid.
unsafe fn guarded_selects(expression: *mut Node) -> Vec<*mut SubLink> {
    let mut found = Vec::new();
    // SAFETY: the casts follow the tags.
    unsafe {
        walk_expression(expression, |node, tag| {
            let alternatives = match tag {
                NodeTag::T_CaseExpr => {
                    found.extend(selects_in(node));
                    return Step::Skip;
                }
                NodeTag::T_CoalesceExpr => (*node.cast::<pg_sys::CoalesceExpr>()).args,
                NodeTag::T_BoolExpr => match *node.cast::<pg_sys::BoolExpr>() {
                    pg_sys::BoolExpr { boolop: pg_sys::BoolExprType::OR_EXPR, args, .. } => args,
                    _ => null_mut(),
                },
                _ => null_mut(),
            };
            found.extend(cells::<Node>(alternatives).skip(1).flat_map(|it| selects_in(it)));
            Step::Enter
        });
    }
    found
}

/// Whether what a sub-select aggregates may fail for some rows, as a cast or a division may. Only leakproof functions are
/// known not to.
///
/// SAFETY: `link` is valid.
unsafe fn may_fail(link: *mut SubLink) -> bool {
    // SAFETY: the cast follows the tag, and the arguments of an aggregate are target entries.
    unsafe {
        let inner: *mut Query = (*link).subselect.cast();
        walk_expression((*inner).targetList.cast(), |node, tag| {
            let Some(call) = (tag == NodeTag::T_Aggref).then(|| &*node.cast::<pg_sys::Aggref>())
            else {
                return Step::Enter;
            };
            let arguments = cells::<pg_sys::TargetEntry>(call.args).map(|it| (*it).expr);
            let mut computed = arguments.chain([call.aggfilter]);
            Step::found_if(computed.any(|it| pg_sys::contain_leaked_vars(it.cast())))
        })
    }
}

/// Whether a sub-select joins and filters, and compares its rows with those around in WHERE only.
unsafe fn compares_rows(inner: *mut Query) -> bool {
    // SAFETY: a valid query.
    unsafe {
        let q = &*inner;
        let is_table = |entry: *mut RangeTblEntry| {
            Clauses::of_entry(&*entry).are_among(&[
                Clause::Table,
                Clause::Only,
                Clause::Policy,
                Clause::JoinColumns,
            ])
        };
        Clauses::of_query(q).are_among(&[Clause::Aggregate])
            && refers_to_outer_query(inner)
            && !pg_sys::contain_volatile_functions(inner.cast())
            && !pg_sys::contain_vars_of_level((*q.jointree).fromlist.cast(), 1)
            && !pg_sys::contain_aggs_of_level(q.jointree.cast(), 1)
            && cells::<RangeTblEntry>(q.rtable).all(is_table)
    }
}

/// Divides the conditions of a sub-select into uncorrelated and correlated ones.
unsafe fn conditions(inner: *mut Query) -> (Vec<*mut Node>, Vec<*mut Node>) {
    // SAFETY: a valid query.
    unsafe {
        parts(inner, (*(*inner).jointree).quals)
            .into_iter()
            .partition(|part| !pg_sys::contain_vars_of_level(*part, 1))
    }
}

/// `EXISTS (SELECT FROM what is around WHERE it compares with the row)`, for a row of the sub-select.
unsafe fn is_met(around: *mut Query, comparisons: &[*mut Node]) -> *mut Node {
    // SAFETY: valid queries and conditions; copies.
    unsafe {
        let linking = comparisons.iter().map(|part| swap_levels(*part));
        let linking = list_of(linking.collect::<Vec<_>>());
        let tables: Vec<_> = cells::<Node>((*(*around).jointree).fromlist).collect();
        exists(around, &tables, linking)
    }
}

/// Columns of the sub-select's tables become those of the query around, and the other way round.
unsafe fn swap_levels(condition: *mut Node) -> *mut Node {
    // SAFETY: `condition` is valid, and only Vars are repointed.
    unsafe {
        replace_nodes(condition, |node, _| {
            let column = ColumnRef::of(node)?;
            let inner = column.at(0).map(|inner| repointed(node, 1, inner.entry));
            inner.or_else(|| column.at(1).map(|outer| repointed(node, 0, outer.entry)))
        })
    }
}

/// The query as the nodes answer it; `None` if they cannot.
unsafe fn try_split(select: *mut Query) -> Result<Option<*mut Query>, Error> {
    // SAFETY: `select` is a valid query that the caller owns.
    unsafe {
        match split(select, Place::Single) {
            Ok(Some(outer)) => {
                // A writing statement may recheck whole rows, which a fragment cannot provide.
                if (*outer).limitCount.is_null() {
                    (*outer).limitCount = no_limit();
                }
                Ok(Some(outer))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                drop(refused(error)?);
                Ok(None)
            }
        }
    }
}

/// Like [`try_split`], restricted to the rows that match a row of the outer query. If that has too many rows to send,
/// the nodes return all their rows.
unsafe fn try_split_matching(
    around: *mut Query,
    comparisons: &[*mut Node],
    select: *mut Query,
) -> Result<Option<*mut Query>, Error> {
    // SAFETY: the caller's own queries and conditions; what is changed is a copy.
    unsafe {
        let filtered: *mut Query = pg_sys::copyObjectImpl(select.cast()).cast();
        let from = (*filtered).jointree;
        (*from).quals = pg_sys::make_and_qual((*from).quals, is_met(around, comparisons));
        (*filtered).hasSubLinks = true;
        let answer = try_split(filtered)?;
        if answer.is_some() {
            return Ok(answer);
        }
        let rows: f64 = cells::<RangeTblEntry>((*around).rtable)
            .filter(|entry| (**entry).rtekind == RTEKind::RTE_RELATION)
            .map(|entry| rows_of((*entry).relid))
            .sum();
        if rows > MOST_ROWS { try_split(select) } else { Ok(None) }
    }
}

/// Has an EXISTS read what was asked for once.
unsafe fn rewrite_exists(around: *mut Query, link: *mut SubLink) -> Result<bool, Error> {
    // SAFETY: a sub-select of the caller's copy; new nodes are allocated here.
    unsafe {
        let inner: *mut Query = (*link).subselect.cast();
        if !compares_rows(inner) || (*inner).hasAggs {
            return Ok(false);
        }
        let (own, comparisons) = conditions(inner);
        let mut read = Vec::new();
        let kept = comparisons.iter().map(|part| collect(*part, &mut read));
        let kept = list_of(kept.collect::<Vec<_>>());
        let is_ordinary = |it: &*mut Node| OwnColumn::of(*it).is_some_and(OwnColumn::is_ordinary);
        if read.is_empty() || !read.iter().all(is_ordinary) {
            return Ok(false);
        }
        let asked = select(inner, own, &read, 0);
        if comparisons.iter().all(|comparison| is_equality(*comparison)) {
            return_each_once(asked);
        }
        let Some(asked) = try_split_matching(around, &comparisons, asked)? else {
            return Ok(false);
        };
        let reading = select_from(subquery_entry(c"asked", asked));
        (*(*reading).jointree).quals = pg_sys::make_ands_explicit(kept).cast();
        (*link).subselect = reading.cast();
        Ok(true)
    }
}

/// Whether a condition is an equality, so that what it reads can be compared.
unsafe fn is_equality(condition: *mut Node) -> bool {
    // SAFETY: a valid condition; the cast follows the tag.
    unsafe {
        let comparison = condition.cast::<pg_sys::OpExpr>();
        (*condition).type_ == NodeTag::T_OpExpr && {
            let left = cells::<Node>((*comparison).args).next();
            left.is_some_and(|left| {
                pg_sys::op_hashjoinable((*comparison).opno, pg_sys::exprType(left))
            })
        }
    }
}

/// Has an IN ask for each value once.
unsafe fn rewrite_in(link: *mut SubLink) -> Result<bool, Error> {
    // SAFETY: a sub-select of the caller's copy; new nodes are allocated here.
    unsafe {
        let inner: *mut Query = (*link).subselect.cast();
        if !Clauses::of_query(&*inner).are_among(&[Clause::SubSelect])
            || refers_to_outer_query(inner)
        {
            return Ok(false);
        }
        let asked: *mut Query = pg_sys::copyObjectImpl(inner.cast()).cast();
        return_each_once(asked);
        let Some(asked) = try_split(asked)? else { return Ok(false) };
        (*link).subselect = asked.cast();
        Ok(true)
    }
}

/// Columns of the sub-select's tables become those of the one subquery that it reads, and are added to `columns`.
unsafe fn collect(condition: *mut Node, columns: &mut Vec<*mut Node>) -> *mut Node {
    // SAFETY: `condition` and `columns` are valid expressions.
    unsafe {
        replace_nodes(condition, |node, _| {
            OwnColumn::of(node)?;
            let known = columns.iter().position(|c| pg_sys::equal((*c).cast(), node.cast()));
            let at = known.unwrap_or_else(|| {
                columns.push(node);
                columns.len() - 1
            });
            let (kind, modifier, collation) = type_of(node);
            Some(pg_sys::makeVar(1, at as i16 + 1, kind, modifier, collation, 0).cast())
        })
    }
}

/// Makes a sub-select that aggregates an outer join with groups. It stands in what the query shows,
/// or in its conditions.
unsafe fn rewrite_aggregate(
    query: *mut Query,
    around: *mut Query,
    link: *mut SubLink,
    is_shown: bool,
) -> Result<bool, Error> {
    // SAFETY: a sub-select of the caller's copy; new nodes are allocated here.
    unsafe {
        let inner: *mut Query = (*link).subselect.cast();
        let has_one_value = cells::<pg_sys::TargetEntry>((*inner).targetList).count() == 1;
        if !compares_rows(inner) || !(*inner).hasAggs || !has_one_value {
            return Ok(false);
        }
        let (own, comparisons) = conditions(inner);
        let index = cells::<RangeTblEntry>((*query).rtable).count() as i32 + 1;
        let mut groups = Groups::of(link, index, Some(index + 1));
        let mut by = Vec::new();
        for part in &comparisons {
            let Some(part) = groups.compare(*part) else { return Ok(false) };
            by.push(part);
        }
        let keys = groups.columns.len();
        let from = (*query).jointree;
        let (mut targets, mut condition) = ((*query).targetList, (*from).quals);
        if is_shown {
            targets = groups.put_into(targets);
        } else {
            condition = groups.put_into(condition);
        }
        if !groups.is_usable || keys == 0 || groups.columns.len() == keys {
            return Ok(false);
        }
        let asked = select(inner, own, &groups.columns, keys);
        let Some(asked) = try_split_matching(around, &comparisons, asked)? else {
            return Ok(false);
        };
        let grouped = add_entry(query, asked);
        let entry: *mut RangeTblEntry = make_node(NodeTag::T_RangeTblEntry);
        (*entry).rtekind = RTEKind::RTE_JOIN;
        (*entry).jointype = pg_sys::JoinType::JOIN_LEFT;
        (*entry).eref = pg_sys::makeAlias(c"joined".as_ptr(), null_mut());
        (*entry).inFromCl = true;
        (*query).rtable = pg_sys::lappend((*query).rtable, entry.cast());
        let join: *mut pg_sys::JoinExpr = make_node(NodeTag::T_JoinExpr);
        (*join).jointype = pg_sys::JoinType::JOIN_LEFT;
        (*join).larg = match cells::<Node>((*from).fromlist).count() {
            1 => pg_sys::list_nth((*from).fromlist, 0).cast(),
            _ => pg_sys::makeFromExpr((*from).fromlist, null_mut()).cast(),
        };
        (*join).rarg = grouped.cast();
        (*join).quals = pg_sys::make_ands_explicit(list_of(by)).cast();
        (*join).rtindex = index + 1;
        (*from).fromlist = pg_sys::lappend(null_mut(), join.cast());
        (*from).quals = condition;
        (*query).targetList = targets;
        Ok(true)
    }
}
