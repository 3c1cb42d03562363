//! Sharded tables that an outer join may leave out of a row.
//!
//! `replicated LEFT JOIN sharded` is no sum of what each node has: a row that meets nothing on one
//! of them may meet something on another. So the join is made here, of what can meet anything. That
//! is a query of its own, which each node answers for its partitions:
//! `SELECT … FROM sharded WHERE EXISTS (SELECT FROM replicated WHERE condition)`.
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ptr::null_mut;

use pg::Error;
use pg::compat::{self, Clause, Clauses};
use pg::lists::{cells, entry_at, list_of};
use pg::nodes::make_node;
use pg::walk::replace_nodes;
use pgrx::pg_sys::{self, JoinExpr, JoinType, List, Node, NodeTag, Query, RTEKind, RangeTblEntry};

use super::query_checks::{can_be_read_twice, is_repeatable, refers_to_outer_query, refused};
use super::source::columns_read;
use super::split::{Place, split};
use crate::cluster_map;
use crate::router::column_names::has_join_alias;
use crate::router::column_ref::{OwnColumn, repointed};
use crate::router::rows::{put_subquery, select_from};
use crate::router::security::is_always_there;
use crate::router::shape::OWN_COPIES;

/// The clauses that a query may have besides those that shape its result: the rows of FROM and WHERE stay the same.
const HANDLED: &[Clause] = &[Clause::With, Clause::RecursiveWith, Clause::SubSelect];

/// One table of an outer join, and what its rows may be left out for.
struct Joined {
    index: i32,
    /// The other side; null if all rows are wanted.
    kept: *mut Node,
    condition: *mut Node,
}

/// Has the nodes read such tables, with one request each. Returns whether there was any.
///
/// # Safety
/// `query` is the caller's own copy of a valid SELECT.
pub unsafe fn read_apart(query: *mut Query) -> Result<bool, Error> {
    // SAFETY: `query` is the caller's own copy of a valid SELECT.
    unsafe {
        if (*query).jointree.is_null()
            || !Clauses::of_query(&*query).shape_result_or_are_among(HANDLED)
        {
            return Ok(false);
        }
        let mut joined = Vec::new();
        find(query, (*query).jointree.cast(), &mut joined)?;
        // A query of its own cannot repeat conditions on a row of a query further out.
        if joined.is_empty() || refers_to_outer_query(query) || has_join_alias(query) {
            return Ok(false);
        }
        let selects = joined.iter().map(|table| (table.index, select(query, table)));
        let selects: Vec<_> = selects.collect();
        let mut has_changed = false;
        for (index, select) in selects {
            let Some((select, columns)) = select else { continue };
            match split(select, Place::Single) {
                Ok(Some(outer)) => {
                    (*outer).targetList = filled((*outer).targetList, &columns);
                    put_subquery(entry_at((*query).rtable, index), outer);
                    has_changed = true;
                }
                Ok(None) => {}
                Err(error) => drop(refused(error)?),
            }
        }
        Ok(has_changed)
    }
}

/// Collects the sharded tables on the nullable sides of a join tree's outer joins.
unsafe fn find(query: *mut Query, at: *mut Node, found: &mut Vec<Joined>) -> Result<(), Error> {
    // SAFETY: a part of the query's join tree; casts follow the tags.
    unsafe {
        match (*at).type_ {
            NodeTag::T_FromExpr => cells::<Node>((*at.cast::<pg_sys::FromExpr>()).fromlist)
                .try_for_each(|item| find(query, item, found)),
            NodeTag::T_JoinExpr => {
                let join = &*at.cast::<JoinExpr>();
                let sides = match join.jointype {
                    JoinType::JOIN_LEFT => vec![(join.rarg, join.larg)],
                    JoinType::JOIN_RIGHT => vec![(join.larg, join.rarg)],
                    // If both tables are sharded, PostgreSQL joins their partitions.
                    JoinType::JOIN_FULL if !is_sharded(query, join.larg)? => {
                        vec![(join.rarg, null_mut())]
                    }
                    JoinType::JOIN_FULL if !is_sharded(query, join.rarg)? => {
                        vec![(join.larg, null_mut())]
                    }
                    _ => Vec::new(),
                };
                for (side, kept) in sides {
                    let is_taken =
                        is_sharded(query, side)? && (kept.is_null() || is_of_tables(query, kept));
                    if is_taken {
                        let index = (*side.cast::<pg_sys::RangeTblRef>()).rtindex;
                        found.push(Joined { index, kept, condition: join.quals });
                    }
                }
                find(query, join.larg, found)?;
                find(query, join.rarg, found)
            }
            _ => Ok(()),
        }
    }
}

/// Whether a part of a join tree is one sharded table.
unsafe fn is_sharded(query: *mut Query, at: *mut Node) -> Result<bool, Error> {
    // SAFETY: a part of the query's join tree; the cast follows the tag.
    unsafe {
        if (*at).type_ != NodeTag::T_RangeTblRef {
            return Ok(false);
        }
        is_sharded_table(entry_at((*query).rtable, (*at.cast::<pg_sys::RangeTblRef>()).rtindex))
    }
}

/// Whether a range table entry is a sharded table.
///
/// # Safety
/// `entry` is a valid range table entry.
pub unsafe fn is_sharded_table(entry: *const RangeTblEntry) -> Result<bool, Error> {
    // SAFETY: `entry` is a valid range table entry.
    let (kind, relid) = unsafe { ((*entry).rtekind, (*entry).relid) };
    let Some(map) = cluster_map::map() else { return Ok(false) };
    Ok(kind == RTEKind::RTE_RELATION && map.colocation_group(relid)?.is_some())
}

/// Whether a part of a join tree reads nothing but tables, values and functions that give the same
/// twice.
///
/// # Safety
/// `at` is part of the query's join tree.
pub unsafe fn is_of_tables(query: *const Query, at: *mut Node) -> bool {
    // SAFETY: `at` is part of the query's join tree; casts follow the tags.
    unsafe {
        match (*at).type_ {
            NodeTag::T_RangeTblRef => {
                can_be_read_twice(query, (*at.cast::<pg_sys::RangeTblRef>()).rtindex)
            }
            NodeTag::T_JoinExpr => {
                let join = &*at.cast::<JoinExpr>();
                let kinds = [Clause::InnerJoin, Clause::OneSidedJoin, Clause::FullJoin];
                Clauses::of_join(join).are_among(&kinds)
                    && is_repeatable(join.quals)
                    && is_of_tables(query, join.larg)
                    && is_of_tables(query, join.rarg)
            }
            _ => false,
        }
    }
}

/// A column of a table that is read apart.
struct Column {
    name: *mut c_char,
    /// The null constant that replaces the column if it is not read.
    nothing: Option<*mut Node>,
}

/// All columns of the table, of which only those were asked for that are read.
unsafe fn filled(asked: *mut List, columns: &[Column]) -> *mut List {
    // SAFETY: `asked` is a valid target list.
    unsafe {
        let mut asked = cells::<pg_sys::TargetEntry>(asked);
        let mut all = null_mut();
        for (number, column) in (1i16..).zip(columns) {
            let value = match column.nothing {
                Some(nothing) => nothing.cast(),
                None => asked.next().map_or(null_mut(), |entry| (*entry).expr),
            };
            let entry = pg_sys::makeTargetEntry(value, number, column.name, false);
            all = pg_sys::lappend(all, entry.cast());
        }
        all
    }
}

/// `SELECT columns FROM table WHERE it may meet something`, and what the columns are; `None` if the
/// query wants more of its rows than columns.
unsafe fn select(query: *mut Query, table: &Joined) -> Option<(*mut Query, Vec<Column>)> {
    // SAFETY: the caller's query; copies and nodes made here.
    unsafe {
        let index = table.index;
        let original = entry_at((*query).rtable, index);
        if !Clauses::of_entry(&*original).are_among(&[Clause::Table, Clause::Only, Clause::Policy])
        {
            return None;
        }
        let wanted = columns_read(query, index as u32)?;
        let copy: *mut RangeTblEntry = pg_sys::copyObjectImpl(original.cast()).cast();
        pg_sys::ChangeVarNodes((*copy).securityQuals.cast(), index, 1, 0);
        let select = select_from(copy);
        compat::take_permissions(select, query, copy);
        (*select).hasSubLinks = pg_sys::checkExprHasSubLink((*copy).securityQuals.cast());
        let (names, columns) = compat::columns_of(copy, true);
        let mut all = Vec::new();
        for (number, (name, column)) in
            (1i16..).zip(cells::<pg_sys::String>(names).zip(cells::<Node>(columns)))
        {
            let name = (*name).sval;
            let is_there = (*column).type_ == NodeTag::T_Var;
            if is_there && wanted.contains(&i32::from(number)) {
                let place = cells::<Node>((*select).targetList).count() as i16 + 1;
                let output = pg_sys::makeTargetEntry(column.cast(), place, name, false);
                (*select).targetList = pg_sys::lappend((*select).targetList, output.cast());
                all.push(Column { name, nothing: None });
            } else {
                let kind = pg_sys::exprType(column);
                let nothing = pg_sys::makeNullConst(kind, -1, pg_sys::InvalidOid);
                all.push(Column { name, nothing: Some(nothing.cast()) });
            }
        }
        let mut conditions = null_mut();
        let mut linking = null_mut();
        for part in parts(query, table.condition) {
            let reads = entries_of(part);
            let part = pg_sys::copyObjectImpl(part.cast()).cast();
            if reads == [index] {
                pg_sys::ChangeVarNodes(part, index, 1, 0);
                conditions = pg_sys::lappend(conditions, part.cast());
            } else {
                linking = pg_sys::lappend(linking, from_outside(part, index).cast());
            }
        }
        if !table.kept.is_null() {
            let meets = exists(query, &[table.kept], linking);
            conditions = pg_sys::lappend(conditions, meets.cast());
            (*select).hasSubLinks = true;
        } else {
            // A full join needs all rows, whether they match or not.
            conditions = null_mut();
        }
        if !conditions.is_null() {
            (*(*select).jointree).quals = pg_sys::make_ands_explicit(conditions).cast();
        }
        Some((select, all))
    }
}

/// `EXISTS (SELECT FROM parts of the join tree WHERE their own conditions and those that link them)`.
///
/// # Safety
/// The query is valid, and not changed; the linking conditions are written for the new sub-select.
pub unsafe fn exists(query: *mut Query, kept: &[*mut Node], linking: *mut List) -> *mut Node {
    // SAFETY: copies of the caller's query, and nodes made here.
    unsafe {
        let select: *mut Query = make_node(NodeTag::T_Query);
        (*select).commandType = pg_sys::CmdType::CMD_SELECT;
        // The join that follows reads this node's copies. Another node may see a replicated row before
        // or after a change, and would leave out the partners of the version that is joined here.
        (*select).querySource = OWN_COPIES;
        (*select).canSetTag = true;
        // Its entries keep their numbers.
        let mut members = Vec::new();
        kept.iter().for_each(|part| members_of(*part, &mut members));
        for (index, original) in (1..).zip(cells::<RangeTblEntry>((*query).rtable)) {
            let is_member = members.contains(&index);
            let entry: *mut RangeTblEntry = match is_member {
                true => pg_sys::copyObjectImpl(original.cast()).cast(),
                false => make_node(NodeTag::T_RangeTblEntry),
            };
            if is_member {
                // The target of an UPDATE would not be printed.
                (*entry).inFromCl = true;
            } else {
                (*entry).rtekind = RTEKind::RTE_RESULT;
                (*entry).eref = pg_sys::makeAlias(c"none".as_ptr(), null_mut());
            }
            (*select).rtable = pg_sys::lappend((*select).rtable, entry.cast());
            compat::take_permissions(select, query, entry);
        }
        let mut conditions = linking;
        for part in parts(query, (*(*query).jointree).quals) {
            let is_about_them = entries_of(part).into_iter().all(|index| {
                members.contains(&index) && is_always_there((*query).jointree.cast(), index as u32)
            });
            if is_about_them {
                conditions = pg_sys::lappend(conditions, pg_sys::copyObjectImpl(part.cast()));
            }
        }
        let quals = match conditions.is_null() {
            true => null_mut(),
            false => pg_sys::make_ands_explicit(conditions).cast(),
        };
        let from = list_of(kept.iter().map(|part| pg_sys::copyObjectImpl((*part).cast())));
        (*select).jointree = pg_sys::makeFromExpr(from, quals);
        let link: *mut pg_sys::SubLink = make_node(NodeTag::T_SubLink);
        (*link).subLinkType = pg_sys::SubLinkType::EXISTS_SUBLINK;
        (*link).subselect = select.cast();
        (*link).location = -1;
        link.cast()
    }
}

/// The parts of a condition that may be computed once more, without the names that joins give.
///
/// # Safety
/// `condition` is null or a condition of the query.
pub unsafe fn parts(query: *mut Query, condition: *mut Node) -> Vec<*mut Node> {
    // SAFETY: null or a condition of the query.
    unsafe {
        if condition.is_null() {
            return Vec::new();
        }
        let plain = compat::without_joins(query, condition);
        cells::<Node>(pg_sys::make_ands_implicit(plain.cast()))
            .filter(|part| is_repeatable(*part))
            .collect()
    }
}

/// The range table entries that an expression reads.
unsafe fn entries_of(expression: *mut Node) -> Vec<i32> {
    // SAFETY: a valid expression.
    unsafe {
        let columns = OwnColumn::all_in(expression).into_iter();
        let mut entries: Vec<_> = columns.map(|column| column.entry as i32).collect();
        entries.sort_unstable();
        entries.dedup();
        entries
    }
}

/// All range table entries of a part of a join tree, joins included.
unsafe fn members_of(at: *mut Node, members: &mut Vec<i32>) {
    // SAFETY: a join tree; casts follow the tags.
    unsafe {
        match (*at).type_ {
            NodeTag::T_RangeTblRef => members.push((*at.cast::<pg_sys::RangeTblRef>()).rtindex),
            NodeTag::T_JoinExpr => {
                let join = &*at.cast::<JoinExpr>();
                members.push(join.rtindex);
                members_of(join.larg, members);
                members_of(join.rarg, members);
            }
            _ => {}
        }
    }
}

/// A copy of a condition as it stands in a sub-select: the table is number 1 of the query around.
unsafe fn from_outside(condition: *mut Node, index: i32) -> *mut Node {
    // SAFETY: `condition` is valid, and only Vars are repointed.
    unsafe {
        replace_nodes(condition, |node, _| {
            (OwnColumn::of(node)?.entry == index as u32).then(|| repointed(node, 1, 1))
        })
    }
}
