//! Which columns a statement's conditions fix to one value, or make equal: found by following its
//! equalities from column to column, through its queries.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg::Report;
use pg::compat::{Clause, Clauses};
use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, Node};

use super::column_ref::OwnColumn;
use super::equalities::{Equalities, Pin, Reach, makes_rows_apart};
use super::levels::{Levels, Role};
use super::partition_key::KeyColumn;
use super::security::is_always_there;

pub use super::equalities::{Column, Place, same_for_all_rows};

const EQUAL: i32 = pg_sys::HTEqualStrategyNumber as i32;

/// A key column's value and the function that hashes it.
#[derive(Clone, Copy)]
pub struct KeyValue {
    /// The expression, in the query's own tree.
    pub value: *mut Node,
    /// The hash function that partition pruning would use.
    pub function: pg_sys::Oid,
}

/// What a search along equalities comes across.
enum Met<'a> {
    /// A column that has the same value.
    Column(Column),
    /// A condition that fixes the column to one value.
    Pin(&'a Pin),
    /// A condition that restricts the column to a list of values.
    List(&'a Pin),
    /// A value that a subquery always returns.
    Value(*mut Node),
}

/// What a column of a query's result is.
enum Output {
    Column(Column),
    Value(*mut Node),
}

/// What the equalities of a statement say of its columns.
pub struct ColumnPins<'a> {
    levels: &'a Levels,
    equalities: Equalities<'a>,
}

impl ColumnPins<'_> {
    /// # Safety
    /// The statement of `levels` outlives the result.
    pub unsafe fn of(levels: &Levels) -> Result<ColumnPins<'_>, Report> {
        // SAFETY: the statement of `levels` outlives the result.
        unsafe { Ok(ColumnPins { levels, equalities: Equalities::of(levels, false)? }) }
    }

    /// Like [`ColumnPins::of`], but accepts full joins. The join columns count as equal for the right side, although
    /// its unmatched rows remain: two tables are then equal if matching rows are in the same place.
    ///
    /// # Safety
    /// The statement of `levels` outlives the result.
    pub unsafe fn with_full_joins(levels: &Levels) -> Result<ColumnPins<'_>, Report> {
        // SAFETY: the statement of `levels` outlives the result.
        unsafe { Ok(ColumnPins { levels, equalities: Equalities::of(levels, true)? }) }
    }

    /// Whether the rows of a table count only where it has the values of the columns that it equals. Beside a full join
    /// they may count without them.
    pub fn do_equalities_filter(&self) -> bool {
        !self.equalities.has_full_join
    }

    /// The value that fixes a key column of a table.
    pub fn value_of(&self, table: Place, column: &KeyColumn) -> Option<KeyValue> {
        let first = (table.0, table.1, column.attribute);
        // SAFETY: the statement outlives `self`, as `of` requires.
        unsafe { self.search(table, first, column, &mut Vec::new(), &Self::value(column)) }
    }

    /// The array of values that a key column of a table may have. Each node may be given only its own
    /// values of it.
    pub fn values_of(&self, table: Place, column: &KeyColumn) -> Option<KeyValue> {
        let first = (table.0, table.1, column.attribute);
        let found = |met: Met<'_>| match met {
            Met::List(list) if list.level == table.0 || self.keeps_rows_apart(list.level) => {
                Some(KeyValue { value: list.value, function: hash_function(list, column)? })
            }
            _ => None,
        };
        // SAFETY: the statement outlives `self`, as `of` requires.
        unsafe { self.search(table, first, column, &mut Vec::new(), &found) }
    }

    /// Whether leaving out the rows of some values in the query at `level` changes no other row, in
    /// that query and in the subqueries around it.
    fn keeps_rows_apart(&self, level: usize) -> bool {
        let handled = [
            Clause::With,
            Clause::SubSelect,
            Clause::SetReturning,
            Clause::Distinct,
            Clause::OrderBy,
            // A column that comes out of a grouped query is one that it groups by.
            Clause::Aggregate,
            Clause::GroupBy,
            Clause::Having,
            Clause::FunctionalDependency,
        ];
        let around = std::iter::successors(Some(level), |at| {
            let level = self.levels.level(*at);
            match level.role {
                // SAFETY: the statement outlives `self`, as `of` requires.
                Role::With => unsafe { self.only_reference(*at) }.map(|(reader, _)| reader),
                _ => level.outer,
            }
        });
        // A WITH query with several readers ends the chain before the statement itself.
        let around: Vec<usize> = around.collect();
        let Some((0, inner)) = around.split_last() else { return false };
        inner.iter().all(|at| {
            // SAFETY: the statement outlives `self`, as `of` requires.
            Clauses::of_query(unsafe { &*self.levels.level(*at).query }).are_among(&handled)
        })
    }

    /// Whether a column always comes from a row of its table, and is never the NULL that an outer
    /// join or a grouping set puts in its place.
    ///
    /// # Safety
    /// The statement is still valid.
    pub unsafe fn is_never_missing(&self, column: Column) -> bool {
        // SAFETY: the caller keeps the statement alive, and `column` names an entry of its level.
        unsafe {
            let query = self.levels.level(column.0).query;
            is_always_there((*query).jointree.cast(), column.1)
                && self.column_behind(column).is_none_or(|inner| {
                    let source = Clauses::of_query(&*self.levels.level(inner.0).query);
                    !source.has(Clause::GroupingSets) && self.is_never_missing(inner)
                })
        }
    }

    /// Whether a column of a table equals another one wherever the table's rows count.
    pub fn equals(&self, table: Place, column: &KeyColumn, other: (Place, i16)) -> bool {
        let first = (table.0, table.1, column.attribute);
        let wanted = (other.0.0, other.0.1, other.1);
        let found = |met: Met<'_>| matches!(met, Met::Column(met) if met == wanted).then_some(());
        // SAFETY: the statement outlives `self`, as `of` requires.
        unsafe { self.search(table, first, column, &mut Vec::new(), &found) }.is_some()
    }

    /// The columns that a column of a table equals wherever the table's rows count.
    pub fn equal_columns(&self, table: Place, column: &KeyColumn) -> Vec<Column> {
        let first = (table.0, table.1, column.attribute);
        let all = RefCell::new(Vec::new());
        let record = |met: Met<'_>| -> Option<()> {
            if let Met::Column(met) = met
                && met != first
                && !all.borrow().contains(&met)
            {
                all.borrow_mut().push(met);
            }
            None
        };
        // SAFETY: the statement outlives `self`, as `of` requires.
        unsafe { self.search(table, first, column, &mut Vec::new(), &record) };
        all.into_inner()
    }

    /// The column that an expression of the query `level` is.
    ///
    /// # Safety
    /// `node` is an expression of that query.
    pub unsafe fn column_of(&self, level: usize, node: *mut Node) -> Option<Column> {
        // SAFETY: `node` is an expression of that query.
        unsafe { self.equalities.column_of(level, node) }
    }

    /// What a search for a key column's value stops at.
    fn value(key: &KeyColumn) -> impl Fn(Met<'_>) -> Option<KeyValue> {
        |met| match met {
            Met::Column(_) | Met::List(_) => None,
            Met::Pin(pin) => {
                Some(KeyValue { value: pin.value, function: hash_function(pin, key)? })
            }
            // SAFETY: an expression of the statement, which lives.
            Met::Value(value) => unsafe { constant(value, key) },
        }
    }

    /// All values that a column of a table is compared with, whether they count or not.
    pub fn values_on(&self, table: Place, attribute: i16) -> impl Iterator<Item = *mut Node> {
        let column = (table.0, table.1, attribute);
        self.equalities.pins.iter().filter(move |pin| pin.column == column).map(|pin| pin.value)
    }

    /// The value that an expression of the query `level` always has, if it is the
    /// distribution column's.
    ///
    /// # Safety
    /// `node` is an expression of that query.
    pub unsafe fn value_of_expression(
        &self,
        level: usize,
        node: *mut Node,
        column: &KeyColumn,
    ) -> Option<KeyValue> {
        // SAFETY: `node` is an expression of that query.
        unsafe {
            if same_for_all_rows(node) {
                return constant(node, column);
            }
            let found = self.equalities.column_of(level, node)?;
            if !self.is_never_missing(found) {
                return None;
            }
            let start = (found.0, found.1);
            self.search(start, found, column, &mut Vec::new(), &Self::value(column))
        }
    }

    /// Follows equalities from `first` until `found` accepts one. Only conditions that apply to the entry `start`
    /// count.
    unsafe fn search<R>(
        &self,
        start: Place,
        first: Column,
        key: &KeyColumn,
        seen: &mut Vec<(Place, Column)>,
        found: &dyn Fn(Met<'_>) -> Option<R>,
    ) -> Option<R> {
        if seen.contains(&(start, first)) {
            return None;
        }
        seen.push((start, first));
        let counts = |level: usize, reach: &Reach| {
            level == start.0 && reach.as_ref().is_none_or(|entries| entries.contains(&start.1))
        };
        let mut reached = vec![first];
        let mut at = 0;
        while let Some(here) = reached.get(at).copied() {
            at += 1;
            if let Some(result) = found(Met::Column(here)) {
                return Some(result);
            }
            let here_pins = self.equalities.pins.iter().filter(|pin| pin.column == here);
            for pin in here_pins.filter(|pin| counts(pin.level, &pin.reach)) {
                if let Some(result) = found(Met::Pin(pin)) {
                    return Some(result);
                }
            }
            let here_lists = self.equalities.lists.iter().filter(|list| list.column == here);
            for list in here_lists.filter(|list| counts(list.level, &list.reach)) {
                if let Some(result) = found(Met::List(list)) {
                    return Some(result);
                }
            }
            for link in self.equalities.links.iter().filter(|link| counts(link.level, &link.reach))
            {
                let there = match link.columns {
                    (a, b) if a == here => b,
                    (a, b) if b == here => a,
                    _ => continue,
                };
                if !reached.contains(&there)
                    && equates(link.operator, link.collation, key).is_some()
                {
                    reached.push(there);
                }
            }
            // SAFETY: the statement is still valid.
            unsafe {
                if here.0 != start.0
                    && let Some(result) = self.search((here.0, here.1), here, key, seen, found)
                {
                    return Some(result);
                }
                match self.source(here) {
                    Some(Output::Value(value)) => return found(Met::Value(value)),
                    Some(Output::Column(inner)) => {
                        let start = (inner.0, inner.1);
                        if let Some(result) = self.search(start, inner, key, seen, found) {
                            return Some(result);
                        }
                    }
                    None => {}
                }
                if here.0 == start.0
                    && let Some(outer) = self.as_output(here)
                    && let Some(result) = self.search((outer.0, outer.1), outer, key, seen, found)
                {
                    return Some(result);
                }
            }
        }
        None
    }

    /// Whether the column `inner` comes out as `outer` of a query around it, such that
    /// each row out there is made of rows with that value. `may_pass` is asked about
    /// each entry on the way: the query and the range table index.
    pub fn is_passed_on(
        &self,
        inner: (usize, u32, i16),
        outer: (usize, u32, i16),
        may_pass: impl Fn(usize, u32) -> bool,
    ) -> bool {
        let mut here = inner;
        while here != outer {
            if !may_pass(here.0, here.1) {
                return false;
            }
            // SAFETY: the statement outlives `self`, as `of` requires.
            match unsafe { self.as_output(here) } {
                Some(next) => here = next,
                None => return false,
            }
        }
        true
    }

    /// The column of a subquery or CTE that a column is, if it is one.
    ///
    /// # Safety
    /// The statement is still valid.
    unsafe fn column_behind(&self, column: Column) -> Option<Column> {
        // SAFETY: the statement is still valid.
        match unsafe { self.source(column) } {
            Some(Output::Column(inner)) => Some(inner),
            _ => None,
        }
    }

    /// The inner column or value behind a column of a subquery or CTE.
    unsafe fn source(&self, column: Column) -> Option<Output> {
        // SAFETY: the statement is still valid; range table indexes are the analysis's own.
        unsafe {
            let outer = self.levels.level(column.0).query;
            let entry = entry_at((*outer).rtable, column.1);
            let inner = self.levels.behind(column.0, entry)?;
            let query = self.levels.level(inner).query;
            if !(*query).setOperations.is_null()
                || (*query).commandType != pg_sys::CmdType::CMD_SELECT
            {
                return None;
            }
            let output = cells::<pg_sys::TargetEntry>((*query).targetList)
                .find(|output| (**output).resno == column.2 && !(**output).resjunk)?;
            let expression: *mut Node = (*output).expr.cast();
            if same_for_all_rows(expression) {
                return Some(Output::Value(expression));
            }
            if let Some(value) = only_value(query, expression) {
                return Some(Output::Value(value));
            }
            self.equalities.column_of(inner, expression).map(Output::Column)
        }
    }

    /// The column of the outer query that exposes `column`, if a condition on it can be applied inside: removing inner
    /// rows must change no other row.
    unsafe fn as_output(&self, column: Column) -> Option<Column> {
        // SAFETY: the statement is still valid; lists hold what analysis has put there.
        unsafe {
            let level = self.levels.level(column.0);
            let query = &*level.query;
            let output = cells::<pg_sys::TargetEntry>(query.targetList).find(|output| {
                !(**output).resjunk
                    && self.equalities.column_of(column.0, (**output).expr.cast()) == Some(column)
            })?;
            if !makes_rows_apart(query, output) {
                return None;
            }
            match level.role {
                Role::From(index) => Some((level.outer?, index, (*output).resno)),
                Role::With => {
                    let (at, index) = self.only_reference(column.0)?;
                    Some((at, index, (*output).resno))
                }
                Role::Whole | Role::Expression => None,
            }
        }
    }

    /// The one entry that reads a CTE.
    ///
    /// # Safety
    /// The statement is still valid.
    pub unsafe fn only_reference(&self, cte: usize) -> Option<Place> {
        let mut found = None;
        for (at, level) in self.levels.iter() {
            // SAFETY: the statement is still valid.
            unsafe {
                for (index, entry) in
                    (1u32..).zip(cells::<pg_sys::RangeTblEntry>((*level.query).rtable))
                {
                    if (*entry).rtekind == pg_sys::RTEKind::RTE_CTE
                        && self.levels.behind(at, entry) == Some(cte)
                        && found.replace((at, index)).is_some()
                    {
                        return None;
                    }
                }
            }
        }
        found
    }
}

/// The constant value of a column of a single-row VALUES list.
unsafe fn only_value(query: *const pg_sys::Query, node: *mut Node) -> Option<*mut Node> {
    // SAFETY: an expression of that query; casts follow the tags.
    unsafe {
        let column = OwnColumn::of(node).filter(|column| column.is_ordinary())?;
        let entry = entry_at((*query).rtable, column.entry);
        let mut rows = cells::<pg_sys::List>((*entry).values_lists);
        let (Some(row), None) = (rows.next(), rows.next()) else { return None };
        let value = pg_sys::list_nth(row, i32::from(column.number) - 1).cast();
        same_for_all_rows(value).then_some(value)
    }
}

/// Pairs `value` with the function that hashes it for the key column, if there is one.
///
/// # Safety
/// `value` is a valid expression.
pub unsafe fn constant(value: *mut Node, column: &KeyColumn) -> Option<KeyValue> {
    // SAFETY: a valid expression.
    let function = unsafe {
        let its = pg_sys::getBaseType(pg_sys::exprType(value));
        column.hash_function(its).or_else(|| {
            pg_sys::IsBinaryCoercible(its, column.input_type)
                .then(|| column.hash_function(column.input_type))
                .flatten()
        })
    };
    function.map(|function| KeyValue { value, function })
}

/// The type on the right of an operator that means equality for a key column.
pub fn equates(
    operator: pg_sys::Oid,
    collation: pg_sys::Oid,
    column: &KeyColumn,
) -> Option<pg_sys::Oid> {
    if column.collation != pg_sys::InvalidOid && column.collation != collation {
        return None;
    }
    let (mut strategy, mut left, mut right) = (0, pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: the second call is made only if the first says yes, as it asks.
    unsafe {
        if !pg_sys::op_in_opfamily(operator, column.family) {
            return None;
        }
        pg_sys::get_op_opfamily_properties(
            operator,
            column.family,
            false,
            &raw mut strategy,
            &raw mut left,
            &raw mut right,
        );
    }
    (strategy == EQUAL).then_some(right)
}

fn hash_function(pin: &Pin, column: &KeyColumn) -> Option<pg_sys::Oid> {
    let value_type = equates(pin.operator, pin.collation, column)?;
    column.hash_function(value_type)
}
