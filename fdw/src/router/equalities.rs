//! The equalities in a statement's conditions, and for which of its tables they count.
//!
//! For most tables only what every row of the result must satisfy counts: WHERE,
//! and the ON clauses of inner joins. A table on the nullable side of an outer join
//! matters only where that join's condition holds, so for it this counts, too.
#![allow(unsafe_code)]

use std::rc::Rc;

use pg::compat::{self, Clause, Clauses};
use pg::lists::{cells, entry_at};
use pg::{Report, nodes};
use pgrx::pg_sys::{self, Node, NodeTag};

use super::column_ref::ColumnRef;
use super::levels::{Levels, Role};
use super::security::may_change;

/// A range table entry of one of the statement's queries.
pub type Place = (usize, u32);

/// A column of a range table entry: query, entry, number.
pub type Column = (usize, u32, i16);

/// Range table entries that a condition says something about; `None` for all.
pub type Reach = Option<Rc<[u32]>>;

/// `column = value`, the value being the same for all rows.
#[derive(Clone)]
pub struct Pin {
    /// The query level of the condition.
    pub level: usize,
    /// The column that is compared.
    pub column: Column,
    /// The value, in the query's own tree.
    pub value: *mut Node,
    /// The comparison operator.
    pub operator: pg_sys::Oid,
    /// The collation of the comparison.
    pub collation: pg_sys::Oid,
    /// The tables to which the condition applies.
    pub reach: Reach,
}

/// `column = column`.
pub struct Link {
    /// The query level of the condition.
    pub level: usize,
    /// The columns that are compared.
    pub columns: (Column, Column),
    /// The comparison operator.
    pub operator: pg_sys::Oid,
    /// The collation of the comparison.
    pub collation: pg_sys::Oid,
    /// The tables to which the condition applies.
    pub reach: Reach,
}

/// The equalities of a statement.
pub struct Equalities<'a> {
    levels: &'a Levels,
    /// The query level that is being examined.
    level: usize,
    takes_full_joins: bool,
    /// Whether some of the links are those of a full join, whose rows stay if they meet none.
    pub has_full_join: bool,
    /// `column = value`.
    pub pins: Vec<Pin>,
    /// `column = ANY (values)`: the value is the array.
    pub lists: Vec<Pin>,
    /// `column = column`.
    pub links: Vec<Link>,
}

impl Equalities<'_> {
    /// Collects the equalities of all queries of a statement.
    ///
    /// # Safety
    /// The statement of `levels` outlives the result.
    pub unsafe fn of(levels: &Levels, takes_full_joins: bool) -> Result<Equalities<'_>, Report> {
        let mut found = Equalities {
            levels,
            level: 0,
            takes_full_joins,
            has_full_join: false,
            pins: Vec::new(),
            lists: Vec::new(),
            links: Vec::new(),
        };
        for (at, level) in levels.iter() {
            found.level = at;
            // SAFETY: the statement of `levels` outlives the result.
            unsafe {
                let query = level.query;
                if (*query).commandType != pg_sys::CmdType::CMD_MERGE {
                    found.collect_from_join((*query).jointree.cast(), &None)?;
                    continue;
                }
                // Rows of the source that do not meet the condition may be inserted.
                let inserts = compat::inserts_unmatched(query);
                let reach: Reach = inserts.then(|| Rc::from([(*query).resultRelation as u32]));
                for item in cells::<Node>((*(*query).jointree).fromlist) {
                    found.collect_from_join(item, &None)?;
                }
                // With NOT MATCHED BY SOURCE, rows of the target need not meet the condition either.
                if !compat::acts_without_source(query) {
                    found.collect_from_condition(compat::merge_condition(query), &reach);
                }
            }
        }
        Ok(found)
    }

    unsafe fn collect_from_join(&mut self, node: *mut Node, reach: &Reach) -> Result<(), Report> {
        // SAFETY: a join tree of an analysed query; casts follow the tags.
        unsafe {
            if node.is_null() {
                return Ok(());
            }
            match (*node).type_ {
                NodeTag::T_RangeTblRef => Ok(()),
                NodeTag::T_FromExpr => {
                    let from: *mut pg_sys::FromExpr = node.cast();
                    for item in cells::<Node>((*from).fromlist) {
                        self.collect_from_join(item, reach)?;
                    }
                    self.collect_from_condition((*from).quals, reach);
                    Ok(())
                }
                NodeTag::T_JoinExpr => {
                    let join: *mut pg_sys::JoinExpr = node.cast();
                    let (left, right) = ((*join).larg, (*join).rarg);
                    match (*join).jointype {
                        pg_sys::JoinType::JOIN_INNER => {
                            self.collect_from_join(left, reach)?;
                            self.collect_from_join(right, reach)?;
                            self.collect_from_condition((*join).quals, reach);
                        }
                        pg_sys::JoinType::JOIN_LEFT | pg_sys::JoinType::JOIN_RIGHT => {
                            let is_left = (*join).jointype == pg_sys::JoinType::JOIN_LEFT;
                            let (kept, nullable) =
                                if is_left { (left, right) } else { (right, left) };
                            let inside: Reach = Some(entries_of(nullable).into());
                            self.collect_from_join(kept, reach)?;
                            self.collect_from_join(nullable, &inside)?;
                            self.collect_from_condition((*join).quals, &inside);
                        }
                        pg_sys::JoinType::JOIN_FULL if self.takes_full_joins => {
                            self.has_full_join = true;
                            let [on_left, on_right]: [Reach; 2] =
                                [left, right].map(|side| Some(entries_of(side).into()));
                            self.collect_from_join(left, &on_left)?;
                            self.collect_from_join(right, &on_right)?;
                            let known = (self.pins.len(), self.lists.len(), self.links.len());
                            self.collect_from_condition((*join).quals, &on_right);
                            // The condition fixes no value, because rows with other values remain.
                            self.pins.truncate(known.0);
                            self.lists.truncate(known.1);
                            // Nor does it fix a value of an outer row, to which the left side may be tied.
                            if self.may_see_outer_rows() {
                                self.links.truncate(known.2);
                            }
                            self.keep_links_across(known.2, &entries_of(right));
                        }
                        _ => return Err(Report::not_supported("it contains a full join")),
                    }
                    Ok(())
                }
                _ => Err(Report::not_supported("its FROM contains more than tables and joins")),
            }
        }
    }

    /// Whether something in the FROM of the query at hand may refer to a row outside of its join.
    fn may_see_outer_rows(&self) -> bool {
        let levels = self.levels;
        let mut around = std::iter::successors(Some(self.level), |at| levels.level(*at).outer);
        around.any(|at| {
            let level = levels.level(at);
            // SAFETY: the statement is still valid, and its range tables hold RangeTblEntry nodes.
            let has_lateral = unsafe {
                cells::<pg_sys::RangeTblEntry>((*level.query).rtable)
                    .any(|entry| (*entry).lateral && !(*entry).subquery.is_null())
            };
            has_lateral || level.role == Role::Expression
        })
    }

    /// Keeps, of the links of a full join's condition (those from `first` on), one for each column of
    /// the left side. More would make columns of the right side equal to each other, which they need not
    /// be in its rows that meet nothing.
    fn keep_links_across(&mut self, first: usize, right: &[u32]) {
        let level = self.level;
        let is_right = |column: &Column| column.0 == level && right.contains(&column.1);
        let mut linked = Vec::new();
        for link in self.links.split_off(first) {
            let left = match link.columns {
                // It belongs to a sub-select of the condition.
                _ if link.level != level => None,
                (a, b) if is_right(&a) == is_right(&b) => continue,
                (a, b) => Some(if is_right(&a) { b } else { a }),
            };
            if left.is_none_or(|left| !linked.contains(&left)) {
                linked.extend(left);
                self.links.push(link);
            }
        }
    }

    unsafe fn collect_from_condition(&mut self, node: *mut Node, reach: &Reach) {
        // SAFETY: a condition of an analysed query; casts follow the tags.
        unsafe {
            if node.is_null() {
                return;
            }
            match (*node).type_ {
                NodeTag::T_List => {
                    cells::<Node>(node.cast())
                        .for_each(|part| self.collect_from_condition(part, reach));
                }
                NodeTag::T_BoolExpr => {
                    let all: *mut pg_sys::BoolExpr = node.cast();
                    if (*all).boolop == pg_sys::BoolExprType::AND_EXPR {
                        cells::<Node>((*all).args)
                            .for_each(|part| self.collect_from_condition(part, reach));
                    }
                }
                NodeTag::T_OpExpr => self.collect_from_comparison(node.cast(), reach),
                NodeTag::T_ScalarArrayOpExpr => self.collect_from_list(node.cast(), reach),
                NodeTag::T_SubLink => self.collect_from_sub_select(node.cast()),
                _ => {}
            }
        }
    }

    /// `(column, …) IN (SELECT …)`: of the sub-select only rows with the columns' values matter.
    unsafe fn collect_from_sub_select(&mut self, link: *mut pg_sys::SubLink) {
        // SAFETY: a valid sub-select; casts follow the tags.
        unsafe {
            if (*link).subLinkType != pg_sys::SubLinkType::ANY_SUBLINK {
                return;
            }
            let query: *mut pg_sys::Query = (*link).subselect.cast();
            let Some(inner) = self.levels.iter().position(|(_, level)| level.query == query) else {
                return;
            };
            for test in cells::<Node>(pg_sys::make_ands_implicit((*link).testexpr.cast())) {
                if (*test).type_ == NodeTag::T_OpExpr {
                    self.collect_from_output(test.cast(), inner);
                }
            }
        }
    }

    /// Records one comparison of an `IN (SELECT …)` with a column that the query `inner` returns.
    unsafe fn collect_from_output(&mut self, test: *mut pg_sys::OpExpr, inner: usize) {
        // SAFETY: a valid comparison of the caller's sub-select; casts follow the tags.
        unsafe {
            let query = self.levels.level(inner).query;
            let mut sides = cells::<Node>((*test).args);
            let (Some(left), Some(right)) = (sides.next(), sides.next()) else { return };
            let right = under_relabelling(right);
            if (*right).type_ != NodeTag::T_Param {
                return;
            }
            let number = (*right.cast::<pg_sys::Param>()).paramid;
            let mut outputs = cells::<pg_sys::TargetEntry>((*query).targetList);
            let output = outputs.find(|entry| i32::from((**entry).resno) == number);
            let Some(output) = output.filter(|output| makes_rows_apart(&*query, *output)) else {
                return;
            };
            if let Some(outer) = self.column_of(self.level, left)
                && let Some(column) = self.column_of(inner, (*output).expr.cast())
            {
                let (operator, collation) = ((*test).opno, (*test).inputcollid);
                let columns = (column, outer);
                self.links.push(Link { level: inner, columns, operator, collation, reach: None });
            }
        }
    }

    unsafe fn collect_from_list(&mut self, any: *mut pg_sys::ScalarArrayOpExpr, reach: &Reach) {
        let (reach, level) = (reach.clone(), self.level);
        // SAFETY: a valid expression of two arguments.
        unsafe {
            let mut sides = cells::<Node>((*any).args);
            let (Some(left), Some(value)) = (sides.next(), sides.next()) else { return };
            if (*any).useOr
                && same_for_all_rows(value)
                && let Some(column) = self.column_of(level, left)
            {
                let (operator, collation) = ((*any).opno, (*any).inputcollid);
                self.lists.push(Pin { level, column, value, operator, collation, reach });
            }
        }
    }

    unsafe fn collect_from_comparison(&mut self, comparison: *mut pg_sys::OpExpr, reach: &Reach) {
        let (reach, level) = (reach.clone(), self.level);
        // SAFETY: a valid OpExpr.
        unsafe {
            let operator = (*comparison).opno;
            let collation = (*comparison).inputcollid;
            let mut sides = cells::<Node>((*comparison).args);
            let (Some(left), Some(right), None) = (sides.next(), sides.next(), sides.next()) else {
                return;
            };
            match (self.column_of(level, left), self.column_of(level, right)) {
                (Some(a), Some(b)) => {
                    self.links.push(Link { level, columns: (a, b), operator, collation, reach });
                }
                (Some(column), None) if same_for_all_rows(right) => {
                    self.pins.push(Pin { level, column, value: right, operator, collation, reach });
                }
                (None, Some(column)) if same_for_all_rows(left) => {
                    let operator = pg_sys::get_commutator(operator);
                    if operator != pg_sys::InvalidOid {
                        self.pins.push(Pin {
                            level,
                            column,
                            value: left,
                            operator,
                            collation,
                            reach,
                        });
                    }
                }
                _ => {}
            }
        }
    }

    /// The column that an expression of the query `level` is, under relabelling and
    /// the names that joins give. A column that the statement may have changed is none: the conditions
    /// of its query were about its old value.
    ///
    /// # Safety
    /// `node` is an expression of that query.
    pub unsafe fn column_of(&self, level: usize, node: *mut Node) -> Option<Column> {
        // SAFETY: a valid expression; casts follow the tags; range table indexes
        // and alias lists are the analysis's own.
        unsafe {
            let named = ColumnRef::of(under_relabelling(node)).filter(|it| it.is_ordinary())?;
            let reader = level;
            let level = self.levels.around(reader, named.levels_up())?;
            let column = named.at(named.levels_up())?;
            if self.is_new_value(reader, (level, column.entry, column.number)) {
                return None;
            }
            let query = self.levels.level(level).query;
            let entry = entry_at((*query).rtable, column.entry);
            match (*entry).rtekind {
                pg_sys::RTEKind::RTE_RELATION
                | pg_sys::RTEKind::RTE_SUBQUERY
                | pg_sys::RTEKind::RTE_CTE => Some((level, column.entry, column.number)),
                pg_sys::RTEKind::RTE_JOIN => {
                    let number = i32::from(column.number) - 1;
                    self.column_of(level, pg_sys::list_nth((*entry).joinaliasvars, number).cast())
                }
                _ => None,
            }
        }
    }

    /// Whether the query `reader` may see another value in a column than the conditions of the
    /// column's own query did.
    unsafe fn is_new_value(&self, reader: usize, (level, entry, number): Column) -> bool {
        let query = self.levels.level(level).query;
        // SAFETY: the statement is still valid, and its target is locked.
        unsafe {
            entry == (*query).resultRelation as u32
                && self.levels.sees_new_rows(reader, level)
                && match (*query).commandType {
                    pg_sys::CmdType::CMD_UPDATE => {
                        may_change(query, (*query).targetList, &|it| it == number)
                    }
                    pg_sys::CmdType::CMD_MERGE => true,
                    // A deleted row stays as it was, and no condition is about an inserted one.
                    _ => false,
                }
        }
    }
}

/// Strips binary-compatible casts from an expression.
///
/// # Safety
/// `node` is null or a valid expression.
pub unsafe fn under_relabelling(node: *mut Node) -> *mut Node {
    let mut node = node;
    // SAFETY: null or a valid expression; casts follow the tags.
    unsafe {
        while !node.is_null() && (*node).type_ == NodeTag::T_RelabelType {
            node = (*node.cast::<pg_sys::RelabelType>()).arg.cast();
        }
    }
    node
}

/// Whether rows of a query with one value in this column do not depend on others.
///
/// # Safety
/// `output` is an entry of the query's target list.
pub unsafe fn makes_rows_apart(query: &pg_sys::Query, output: *const pg_sys::TargetEntry) -> bool {
    // SAFETY: an entry of the query's target list.
    let reference = unsafe { (*output).ressortgroupref };
    // SAFETY: a target entry has an expression. A cast may group by a coarser equality than the column's.
    let is_cast = unsafe { (*(*output).expr).type_ } == NodeTag::T_RelabelType;
    let is_group_key = reference != 0
        && !is_cast
        // SAFETY: a query's `groupClause` holds SortGroupClause nodes.
        && unsafe {
            cells::<pg_sys::SortGroupClause>(query.groupClause)
                .any(|clause| (*clause).tleSortGroupRef == reference)
        };
    Clauses::of_query(query).all(|clause| match clause {
        Clause::With | Clause::SubSelect | Clause::SetReturning | Clause::RowLocks => true,
        // The other rows keep their order, and equal rows have the same value in the column.
        Clause::OrderBy | Clause::Distinct => true,
        Clause::Aggregate | Clause::GroupBy | Clause::Having | Clause::FunctionalDependency => {
            is_group_key
        }
        _ => false,
    })
}

/// The range table entries of a join tree, without those of the joins themselves.
unsafe fn entries_of(node: *mut Node) -> Vec<u32> {
    // SAFETY: a join tree of an analysed query; casts follow the tags.
    unsafe {
        match (*node).type_ {
            NodeTag::T_RangeTblRef => vec![(*node.cast::<pg_sys::RangeTblRef>()).rtindex as u32],
            NodeTag::T_JoinExpr => {
                let join: *mut pg_sys::JoinExpr = node.cast();
                let mut all = entries_of((*join).larg);
                all.extend(entries_of((*join).rarg));
                all
            }
            _ => Vec::new(),
        }
    }
}

/// Whether an expression has one value for the whole statement.
///
/// # Safety
/// `node` is a valid expression of an analysed query.
pub unsafe fn same_for_all_rows(node: *mut Node) -> bool {
    // SAFETY: `node` is a valid expression of an analysed query.
    unsafe { !nodes::depends_on_rows(node) && !pg_sys::contain_volatile_functions(node) }
}
