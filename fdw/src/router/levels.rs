//! The queries that a statement is made of: itself, its subqueries, views and CTEs.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::{CStr, c_void};

use pg::lists::cells;
use pgrx::pg_sys::{self, Node, NodeTag, Query, RTEKind};

use super::column_ref::ColumnRef;

/// Where a query stands in its statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The statement itself.
    Whole,
    /// A subquery in FROM, with its index in the outer range table.
    From(u32),
    /// A CTE.
    With,
    /// A sub-select in an expression.
    Expression,
}

/// One query of a statement.
pub struct Level {
    /// The query, in the statement's own tree.
    pub query: *mut Query,
    /// The position of the query around it.
    pub outer: Option<usize>,
    /// Where the query stands in the outer query.
    pub role: Role,
    /// Whether it stands in `ARRAY(…)`, which keeps the order of its rows.
    pub is_array: bool,
}

/// All queries of a statement. The statement itself comes first, and each query follows those around it.
pub struct Levels(Vec<Level>);

struct Collecting {
    levels: Vec<Level>,
    outer: usize,
}

impl Levels {
    /// # Safety
    /// `query` is valid and analysed, and outlives the result.
    pub unsafe fn of(query: *mut Query) -> Levels {
        let whole = Level { query, outer: None, role: Role::Whole, is_array: false };
        let mut collecting = Collecting { levels: vec![whole], outer: 0 };
        // SAFETY: `query` is valid and analysed, and outlives the result; the walker gets `collecting` back as its
        // context.
        unsafe {
            if has_others(query) {
                let context: *mut Collecting = &raw mut collecting;
                pg_sys::query_tree_walker(query, Some(visit), context.cast(), 0);
                (*context).name_roles();
            }
        }
        Levels(collecting.levels)
    }

    /// The levels in order, with their positions.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &Level)> {
        self.0.iter().enumerate()
    }

    /// The level at a position.
    pub fn level(&self, at: usize) -> &Level {
        &self.0[at]
    }

    /// The level `up` steps around the level `at`.
    pub fn around(&self, at: usize, up: u32) -> Option<usize> {
        (0..up).try_fold(at, |at, _| self.0[at].outer)
    }

    /// The level `at` and those around it, the innermost first.
    pub fn outwards(&self, at: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(at), |at| self.0[*at].outer)
    }

    /// Whether the level `inner` is part of the level `at`, or of a WITH query that this reads.
    ///
    /// # Safety
    /// The statement is still valid.
    pub unsafe fn reads(&self, at: usize, inner: usize) -> bool {
        let (mut open, mut seen) = (vec![at], BTreeSet::new());
        while let Some(at) = open.pop() {
            if seen.insert(at) {
                open.extend(self.iter().filter(|(_, it)| it.outer == Some(at)).map(|(it, _)| it));
                // SAFETY: the entries are of that level.
                open.extend(unsafe {
                    cells((*self.0[at].query).rtable).filter_map(|it| self.behind(at, it))
                });
            }
        }
        seen.contains(&inner)
    }

    /// Whether the level `at` reads a column of a level around it.
    ///
    /// # Safety
    /// The statement is still valid.
    pub unsafe fn is_correlated(&self, at: usize) -> bool {
        let mut levels_up = (1..).take_while(|up| self.around(at, *up).is_some());
        // SAFETY: the query is part of the statement.
        levels_up.any(|up| !unsafe { ColumnRef::all_in(self.0[at].query.cast(), up) }.is_empty())
    }

    /// Whether the level `at` sees the target of the level `writer` as it has been written: it is part
    /// of that one's RETURNING, or of a check of its new rows.
    ///
    /// # Safety
    /// The statement is still valid.
    pub unsafe fn sees_new_rows(&self, at: usize, writer: usize) -> bool {
        let query = self.0[writer].query;
        // SAFETY: both lists are parts of the statement.
        unsafe {
            self.is_within(at, &[(*query).returningList.cast(), (*query).withCheckOptions.cast()])
        }
    }

    /// Whether the level `at` is part of one of some expressions.
    ///
    /// # Safety
    /// The expressions are null or parts of the statement, which still lives.
    pub unsafe fn is_within(&self, at: usize, expressions: &[*mut Node]) -> bool {
        let mut collecting = Collecting { levels: Vec::new(), outer: 0 };
        for expression in expressions {
            // SAFETY: the expression is valid, and the walker gets `collecting` back as its context.
            unsafe { visit(*expression, (&raw mut collecting).cast()) };
        }
        collecting.levels.iter().any(|level| level.query == self.0[at].query)
    }

    /// The query that a range table entry of the level `at` reads from: a subquery
    /// in FROM, a view or a CTE.
    ///
    /// # Safety
    /// The statement is still valid; `entry` is of that level.
    pub unsafe fn behind(&self, at: usize, entry: *const pg_sys::RangeTblEntry) -> Option<usize> {
        // SAFETY: the statement is still valid; `entry` is of that level.
        let entry = unsafe { &*entry };
        let query = match entry.rtekind {
            RTEKind::RTE_SUBQUERY => entry.subquery,
            RTEKind::RTE_CTE if !entry.self_reference => {
                let home = self.around(at, entry.ctelevelsup)?;
                // SAFETY: a CTE that analysis has found there; names are C strings.
                unsafe {
                    let name = CStr::from_ptr(entry.ctename);
                    cells::<pg_sys::CommonTableExpr>((*self.0[home].query).cteList)
                        .find(|cte| CStr::from_ptr((**cte).ctename) == name)
                        .map(|cte| (*cte).ctequery.cast())?
                }
            }
            _ => return None,
        };
        self.0.iter().position(|level| level.query == query)
    }
}

impl Collecting {
    unsafe fn name_roles(&mut self) {
        for at in 1..self.levels.len() {
            let query = self.levels[at].query;
            let outer = self.levels[self.levels[at].outer.unwrap_or(0)].query;
            // SAFETY: queries of one statement, valid while it is collected.
            self.levels[at].role = unsafe {
                let entry = (1..)
                    .zip(cells::<pg_sys::RangeTblEntry>((*outer).rtable))
                    .find(|(_, entry)| (**entry).subquery == query);
                let is_cte = || {
                    cells::<pg_sys::CommonTableExpr>((*outer).cteList)
                        .any(|cte| (*cte).ctequery == query.cast())
                };
                match entry {
                    Some((index, _)) => Role::From(index),
                    None if is_cte() => Role::With,
                    None => Role::Expression,
                }
            };
        }
    }
}

/// Whether a statement contains other queries.
unsafe fn has_others(query: *const Query) -> bool {
    // SAFETY: a valid query.
    unsafe {
        (*query).hasSubLinks
            || !(*query).cteList.is_null()
            || cells::<pg_sys::RangeTblEntry>((*query).rtable)
                .any(|entry| (*entry).rtekind == RTEKind::RTE_SUBQUERY)
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: casts follow the tag; `context` is the `Collecting` of `of`, of which
    // no reference lives across the calls that lead back here.
    unsafe {
        let collecting: *mut Collecting = context.cast();
        if (*node).type_ != NodeTag::T_Query {
            let first = (*collecting).levels.len();
            let ended = pg_sys::expression_tree_walker(node, Some(visit), context);
            if (*node).type_ == NodeTag::T_SubLink
                && (*node.cast::<pg_sys::SubLink>()).subLinkType
                    == pg_sys::SubLinkType::ARRAY_SUBLINK
            {
                (&mut (*collecting).levels)[first].is_array = true;
            }
            return ended;
        }
        let outer = (*collecting).outer;
        let level = Level {
            query: node.cast(),
            outer: Some(outer),
            role: Role::Expression,
            is_array: false,
        };
        (*collecting).levels.push(level);
        (*collecting).outer = (*collecting).levels.len() - 1;
        let ended = pg_sys::query_tree_walker(node.cast(), Some(visit), context, 0);
        (*collecting).outer = outer;
        ended
    }
}
