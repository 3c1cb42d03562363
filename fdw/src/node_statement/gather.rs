//! Joins and sub-selects over tables that are not colocated.
//!
//! The largest table stays where it is. What is not joined with it on the distribution columns is read
//! first, once, and sent to every node as arrays: then it is like a replicated table. A sub-select
//! that refers to nothing around it becomes a value, or a list of them, in the same way.
//!
//! Where one of the tables has few rows that count, the others are asked for rows that go with them:
//! `column = ANY (values)`. That also says which nodes have any.
#![allow(unsafe_code)]

use cluster::TableId;
use pg::compat::{Clause, Clauses};
use pg::lists::{cells, entry_at, list_of};
use pg::{Error, syscache};
use pgrx::pg_sys::{self, CommonTableExpr, Node, Query, RangeTblEntry};

use super::correlated::join_with_selects;
use super::exchange::{Exchanged, Exchanging, beginning, is_forced, name_of};
use super::gathered::Gathered;
use super::lists::{IMPLIED, LONG};
use super::private::{Cut, CutColumn};
use super::query_checks::{can_be_pulled_up, refers_to_outer_query};
use super::selects::{Selects, clear_exists_outputs};
use super::source::{
    add_source_conditions, is_one_of, is_read_by, normalize_conditions, put_entry_apart,
    read_each_once, values_of_column,
};
use super::tables::{Read, columns_of, distinct_values, estimate, tables_of};
use crate::cluster_map;
use crate::router::column_pins::{Column, ColumnPins};
use crate::router::gather::FIRST;
use crate::router::keys::same_hashing;
use crate::router::levels::{Levels, Role};
use crate::router::partition_key::{KeyColumn, hash_key};
use crate::router::security::is_always_there;
use crate::types::is_builtin;

/// The most rows, of all sources together, that are worth sending to every node.
pub const MOST_ROWS: f64 = 200_000.0;
/// The most values that are worth listing in a condition.
const MOST_VALUES: f64 = 20_000.0;
/// Listing values pays if the column has at least this many times as many.
const WORTH: f64 = 4.0;

/// What is to be read first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// An entry of the range table, of the query at a level.
    Entry(usize, u32),
    /// The sub-select at this level.
    Select(usize),
}

/// Finds a table that the others can be brought to; `None` if there is none.
///
/// # Safety
/// `query` is a valid SELECT that refers to nothing around it; it is not changed.
pub unsafe fn gather(query: *mut Query) -> Result<Option<Gathered>, Error> {
    // SAFETY: `query` is a valid SELECT that refers to nothing around it; what is changed is a copy.
    unsafe {
        let levels = Levels::of(query);
        let mut anchors = tables_of(&levels)?;
        anchors.retain(|table| table.is_sharded && table.place.0 == 0);
        anchors.sort_by(|a, b| b.rows.total_cmp(&a.rows));
        for anchor in anchors {
            if is_always_there((*query).jointree.cast(), anchor.place.1)
                && let Some(gathered) = bring_to(query, anchor.place.1)?
            {
                return Ok(Some(gathered));
            }
        }
        Ok(None)
    }
}

/// Has everything that is not colocated with `anchor` read first; `None` if that is impossible or unnecessary.
///
/// # Safety
/// `query` is valid and refers to no outer query; `anchor` is in its range table.
pub unsafe fn bring_to(query: *mut Query, anchor: u32) -> Result<Option<Gathered>, Error> {
    // SAFETY: `query` is valid, and `anchor` is an index of its range table.
    unsafe {
        let entry = entry_at((*query).rtable, anchor);
        let (relid, key) = ((*entry).relid, hash_key((*entry).relid)?);
        let Some(map) = cluster_map::map() else { return Ok(None) };
        let Some(group) = map.colocation_group(relid)? else { return Ok(None) };
        bring_by(query, &Meeting { anchor, key, group, exchanges: false, moves_anchor: false })
    }
}

/// Whether a query has a locking clause at any level. Nothing of it may be read first then: the statement's plan
/// would not show the locks of that part, so rows of a replicated table would be locked on this node only.
///
/// # Safety
/// `query` is valid.
pub unsafe fn locks_rows(query: *mut Query) -> bool {
    // SAFETY: the levels of a valid query are valid.
    unsafe { Levels::of(query).iter().any(|(_, level)| !(*level.query).rowMarks.is_null()) }
}

/// Whether a policy has a sub-select. It would follow its table into the query that sends the rows, which would be
/// planned as an exchange again.
///
/// SAFETY: `query` is valid.
unsafe fn has_policy_with_sub_select(query: *mut Query) -> bool {
    // SAFETY: the levels of a valid query have valid range tables.
    unsafe {
        let has_one =
            |entry: *mut RangeTblEntry| pg_sys::checkExprHasSubLink((*entry).securityQuals.cast());
        Levels::of(query).iter().any(|(_, level)| cells((*level.query).rtable).any(has_one))
    }
}

/// By which columns the tables of a query meet, and where.
pub struct Meeting {
    /// A table that is in each row, as far as there is one: an entry of the query's range table.
    pub anchor: u32,
    /// The anchor's columns to which those of the other tables are equal.
    pub key: Vec<KeyColumn>,
    /// The rows are where this group's partitions of the same hash are.
    pub group: TableId,
    /// Whether the rows of large tables are exchanged.
    pub exchanges: bool,
    /// Whether the anchor's rows are exchanged, too.
    pub moves_anchor: bool,
}

/// Has all rows of a query brought to where its tables meet; `None` if that is impossible or unnecessary.
///
/// # Safety
/// `query` is valid and refers to no outer query. It is not changed.
pub unsafe fn bring_by(query: *mut Query, meeting: &Meeting) -> Result<Option<Gathered>, Error> {
    let Meeting { anchor, group, exchanges, .. } = *meeting;
    let exchange = exchanges.then_some(Exchanging { group, name: FIRST });
    // SAFETY: `query` is valid and refers to no outer query; what is changed is a copy.
    unsafe {
        if locks_rows(query) || exchanges && has_policy_with_sub_select(query) {
            return Ok(None);
        }
        let mut copy: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        clear_exists_outputs(copy);
        normalize_conditions(copy);
        // Sub-selects come first, so that later sources can use their values.
        let Some(wanted) = selects_of(copy, meeting)? else { return Ok(None) };
        let rows: f64 = wanted.iter().map(|(_, rows)| rows).sum();
        let mut selects = Selects { wanted, first: FIRST, ..Selects::default() };
        if exchanges {
            let Some(beginning) = beginning(group) else { return Ok(None) };
            selects.sources.push(beginning);
            selects.first += 1;
        }
        if !selects.wanted.is_empty() {
            let Some(changed) = selects.replace_in(copy) else { return Ok(None) };
            copy = changed;
        }
        let levels = Levels::of(copy);
        let Some(pins) = pins_of(&levels, meeting.exchanges) else { return Ok(None) };
        let parts = Parts::of(&levels, &pins, meeting)?;
        let Some(Parts { moving, staying }) = parts else { return Ok(None) };
        if moving.is_empty() && selects.wanted.is_empty() {
            return Ok(None);
        }
        let mut tables = Moving {
            query: copy,
            pins: &pins,
            staying: &staying,
            to: ((0, anchor), meeting.key.clone()),
            moved: Vec::new(),
            cuts: Vec::new(),
            named: Vec::new(),
            exchange: exchange.map(|exchanging| (exchanging, Vec::new())),
            exchanges_all: is_forced() || !is_always_there((*copy).jointree.cast(), anchor),
            sources: selects.sources,
            next: selects.first,
            rows: 0.0,
        };
        for (part, rows) in moving {
            let Part::Entry(at, index) = part else { return Ok(None) };
            let level = levels.level(at);
            // Rows that were read first have no primary key for other columns to depend on.
            if at != 0 && Clauses::of_query(&*level.query).has(Clause::FunctionalDependency) {
                return Ok(None);
            }
            // A plain EXISTS looks for a row, however many there are. HAVING and OFFSET count them.
            let is_test = level.role == Role::Expression
                && (*level.query).targetList.is_null()
                && can_be_pulled_up(level.query);
            if tables.put_apart(level.query, (at, index), rows, is_test).is_none() {
                return Ok(None);
            }
        }
        let rows = rows + tables.rows;
        let Moving { sources, cuts, exchange, .. } = tables;
        if exchange.as_ref().is_some_and(|(_, exchanged)| exchanged.is_empty()) {
            return Ok(None);
        }
        if (*copy).commandType == pg_sys::CmdType::CMD_SELECT {
            join_with_selects(copy);
        }
        for query in sources.iter().chain([&copy]) {
            leave_out_unread(*query);
        }
        let selects = selects.links;
        let gathered = Gathered { query: copy, sources, cuts, selects, rows, exchange };
        Ok((rows <= MOST_ROWS).then_some(gathered))
    }
}

/// Collects equalities. Full joins are accepted only with an exchange, which puts each row on one node, not on all.
unsafe fn pins_of(levels: &Levels, exchanges: bool) -> Option<ColumnPins<'_>> {
    // SAFETY: the statement is still valid.
    unsafe {
        match exchanges {
            true => ColumnPins::with_full_joins(levels).ok(),
            false => ColumnPins::of(levels).ok(),
        }
    }
}

/// Sub-selects of a query that are read first, and how many rows each is estimated to return; `None` if something
/// stands in the way.
unsafe fn selects_of(
    query: *mut Query,
    meeting: &Meeting,
) -> Result<Option<Vec<(*mut Query, f64)>>, Error> {
    // SAFETY: `query` is valid and outlives its levels.
    unsafe {
        let levels = Levels::of(query);
        let Some(pins) = pins_of(&levels, meeting.exchanges) else { return Ok(None) };
        let parts = Parts::of(&levels, &pins, meeting)?;
        let Some(Parts { moving, .. }) = parts else { return Ok(None) };
        let mut selects = Vec::new();
        for (part, _) in moving {
            let Part::Select(at) = part else { continue };
            let select = levels.level(at).query;
            if pg_sys::contain_volatile_functions(select.cast()) {
                return Ok(None);
            }
            selects.push((select, estimate(select)));
        }
        Ok(Some(selects))
    }
}

/// The tables of a statement, as seen from its anchor.
struct Parts {
    /// What is to be read first, the smallest table first, with its rows.
    moving: Vec<(Part, f64)>,
    /// What is joined with the anchor on the distribution columns.
    staying: Vec<Read>,
}

impl Parts {
    /// Classifies the tables; `None` if one can neither stay nor be read first.
    unsafe fn of(
        levels: &Levels,
        pins: &ColumnPins<'_>,
        meeting: &Meeting,
    ) -> Result<Option<Parts>, Error> {
        let Some(map) = cluster_map::map() else { return Ok(None) };
        let to = ((0, meeting.anchor), meeting.key.clone());
        // SAFETY: the statement is still valid.
        let mut tables = unsafe { tables_of(levels)? };
        tables.sort_by(|a, b| a.rows.total_cmp(&b.rows));
        let mut parts = Parts { moving: Vec::new(), staying: Vec::new() };
        for table in tables {
            let is_kept_there = table.is_sharded
                && !(meeting.moves_anchor && table.place == to.0)
                && map.colocation_group(table.relid)? == Some(meeting.group);
            let stays = is_kept_there && {
                let key = hash_key(table.relid)?;
                same_hashing(&key, &to.1)
                    && key.iter().zip(&to.1).all(|(column, wanted)| {
                        pins.equals(table.place, column, (to.0, wanted.attribute))
                    })
            };
            if stays {
                parts.staying.push(table);
                continue;
            }
            // SAFETY: the statement is still valid.
            let Some(mut part) = (unsafe { part_with(levels, pins, table.place) }) else {
                return Ok(None);
            };
            // Each node needs only its own part of a long list.
            let is_large = meeting.exchanges && (table.rows > MOST_VALUES || is_forced());
            if matches!(part, Part::Select(_)) && is_large {
                // SAFETY: the statement is still valid, and `table.place` names one of its entries.
                let columns = unsafe {
                    let query = levels.level(table.place.0).query;
                    columns_of(entry_at((*query).rtable, table.place.1))
                };
                if joined_on(pins, table.place, &columns, &to).is_some() {
                    part = Part::Entry(table.place.0, table.place.1);
                }
            }
            if !parts.moving.iter().any(|(known, _)| *known == part) {
                parts.moving.push((part, table.rows));
            }
        }
        Ok(Some(parts))
    }
}

/// A table that is read first.
struct Moved {
    place: (usize, u32),
    columns: Vec<KeyColumn>,
    /// The parameter of its first column.
    first: i32,
    /// How many rows are estimated to come.
    rows: f64,
}

/// Tables that are put apart, one after the other, the smallest first.
struct Moving<'a> {
    query: *mut Query,
    pins: &'a ColumnPins<'a>,
    staying: &'a [Read],
    /// The anchor and its distribution columns.
    to: ((usize, u32), Vec<KeyColumn>),
    moved: Vec<Moved>,
    cuts: Vec<Cut>,
    /// Columns of tables that stay, of which some values are known to count, and how many.
    named: Vec<(Column, f64)>,
    exchange: Option<(Exchanging, Vec<Exchanged>)>,
    /// Whether tables with few rows are exchanged, too.
    exchanges_all: bool,
    sources: Vec<*mut Query>,
    next: i32,
    rows: f64,
}

impl Moving<'_> {
    /// Has an entry of `inner`, a query at a level, read first: each row once, if `is_test`.
    unsafe fn put_apart(
        &mut self,
        inner: *mut Query,
        place: (usize, u32),
        rows: f64,
        is_test: bool,
    ) -> Option<()> {
        // SAFETY: queries of the caller's copy.
        unsafe {
            let entry = entry_at((*inner).rtable, place.1);
            let (mut columns, relid, all) = (columns_of(entry), (*entry).relid, rows);
            let (conditions, share) = self.restricting_conditions(place, relid, &columns, rows);
            let first = self.next;
            let source = put_entry_apart(inner, place.1, first)?;
            // A column may equal another table's only by conditions that the source has taken along.
            columns.retain(|column| is_read_by(source, column.attribute));
            // PostgreSQL cannot tell how many values will be named.
            let rows = pg_sys::clamp_row_est(estimate(source) * share);
            add_source_conditions(source, place.1, conditions);
            let is_anchor = place == self.to.0;
            if let Some((exchanging, exchanged)) = &mut self.exchange
                && (is_anchor || rows > MOST_VALUES || self.exchanges_all)
                && let Some(key) = joined_on(self.pins, place, &columns, &self.to)
            {
                let distinct = |number| distinct_values(relid, number, all);
                let entry = entry_at((*inner).rtable, place.1);
                let name = name_of(entry, &key);
                let source = exchanging.exchange(source, entry, &key, first, rows, distinct)?;
                let (query, column) = ((*entry).subquery, (first - FIRST) as usize);
                exchanged.push(Exchanged { query, key, column, name });
                self.sources.push(source);
                self.next += 1;
                return Some(());
            }
            if is_test {
                read_each_once(source);
            }
            let count = cells::<Node>((*source).targetList).count();
            self.cuts.extend(self.cut(place, &columns, (first - FIRST) as usize, count));
            self.next += count as i32;
            self.sources.push(source);
            self.rows += rows;
            let is_joined = place.0 == 0 && is_always_there((*self.query).jointree.cast(), place.1);
            if is_joined && rows <= MOST_VALUES && self.pins.do_equalities_filter() {
                self.restrict_staying(place, &columns, first, rows);
            }
            self.moved.push(Moved { place, columns, first, rows });
            Some(())
        }
    }

    /// How the rows of an entry are divided, if they count only where they meet the anchor's: by its
    /// distribution columns.
    fn cut(
        &self,
        place: (usize, u32),
        columns: &[KeyColumn],
        first: usize,
        count: usize,
    ) -> Option<Cut> {
        let key = joined_on(self.pins, place, columns, &self.to)?;
        let part = |column: &KeyColumn| {
            let kind = columns.iter().find(|other| other.attribute == column.attribute)?.input_type;
            Some(CutColumn {
                column: first + column.attribute as usize - 1,
                function: column.hash_function_for(kind)?,
                collation: column.collation,
            })
        };
        let key = key.iter().map(part).collect::<Option<Vec<_>>>()?;
        // SAFETY: `self.query` is a valid query that outlives `self`.
        let is_in_each_row =
            unsafe { place.0 == 0 && is_always_there((*self.query).jointree.cast(), place.1) };
        Some(Cut { first, count, key, is_in_each_row })
    }

    /// Conditions that leave out rows of a large table that go with none of the others, and the part of
    /// its rows that is left.
    unsafe fn restricting_conditions(
        &mut self,
        place: (usize, u32),
        relid: pg_sys::Oid,
        columns: &[KeyColumn],
        rows: f64,
    ) -> (Vec<*mut Node>, f64) {
        let (mut conditions, mut share) = (Vec::new(), 1.0);
        if !self.pins.do_equalities_filter() {
            return (conditions, share);
        }
        let mut best: Option<(f64, f64, KeyColumn, *mut Query)> = None;
        for column in columns {
            // The parameter with the fewest values, and what they leave.
            let mut fewest: Option<(f64, i32)> = None;
            for found in self.pins.equal_columns(place, column) {
                let there = (found.0, found.1);
                let moved = self.moved.iter().find(|moved| moved.place == there);
                if let Some(Moved { columns, first, rows: count, .. }) = moved {
                    let other = columns.iter().find(|other| other.attribute == found.2);
                    let is_alike = other.is_some_and(|other| has_type(column, other.input_type));
                    let left = part_left(*count, relid, column.attribute, rows);
                    if let Some(left) = left.filter(|_| is_alike)
                        && fewest.is_none_or(|(known, _)| left < known)
                    {
                        fewest = Some((left, first + i32::from(found.2) - 1));
                    }
                    continue;
                }
                // SAFETY: tables of the caller's copy.
                unsafe {
                    let is_first = there.0 == 0
                        && rows > MOST_VALUES
                        && self.staying(there, found.2, column).is_some()
                        && is_always_there((*self.query).jointree.cast(), there.1);
                    if is_first && let Some(values) = values_of_column(self.query, there.1, found.2)
                    {
                        let count = estimate(values);
                        let left = part_left(count, relid, column.attribute, rows);
                        if let Some(left) = left
                            && best.as_ref().is_none_or(|(known, ..)| count < *known)
                        {
                            best = Some((count, left, *column, values));
                        }
                    }
                }
            }
            // SAFETY: `variable` returns a valid Var, and the queries belong to the caller's copy.
            if let Some((left, parameter)) = fewest
                && let Some(condition) =
                    unsafe { is_one_of(variable(place.1, column), parameter, -1) }
            {
                conditions.push(condition);
                share *= left;
            }
        }
        // SAFETY: `variable` returns a valid Var, and the queries belong to the caller's copy.
        unsafe {
            if conditions.is_empty()
                && let Some((count, left, column, values)) = best
                && let Some(condition) = is_one_of(variable(place.1, &column), self.next, -1)
            {
                self.sources.push(values);
                self.next += 1;
                self.rows += count;
                conditions.push(condition);
                share = left;
            }
        }
        (conditions, share)
    }

    /// The table at a place, if it stays and its column has the type and the collation of another one.
    fn staying(&self, place: (usize, u32), number: i16, like: &KeyColumn) -> Option<&Read> {
        let table = self.staying.iter().find(|table| table.place == place)?;
        let (kind, _, collation) = syscache::column_typing(table.relid, number);
        (has_type(like, kind) && like.collation == collation).then_some(table)
    }

    /// Restricts the tables that stay to the values that can match the rows of an entry.
    unsafe fn restrict_staying(
        &mut self,
        place: (usize, u32),
        columns: &[KeyColumn],
        first: i32,
        rows: f64,
    ) {
        for column in columns {
            for found in self.pins.equal_columns(place, column) {
                let is_known =
                    self.named.iter().any(|(known, count)| *known == found && *count <= rows);
                if is_known || found.0 != 0 {
                    continue;
                }
                let table = self.staying((0, found.1), found.2, column);
                let Some(table) = table else { continue };
                if part_left(rows, table.relid, found.2, table.rows).is_none() {
                    continue;
                }
                self.named.push((found, rows));
                // SAFETY: tables of the caller's copy, which is changed.
                unsafe {
                    let from = (*self.query).jointree;
                    if !is_always_there(from.cast(), found.1) {
                        continue;
                    }
                    let there = KeyColumn { attribute: found.2, ..*column };
                    let parameter = first + i32::from(column.attribute) - 1;
                    // A few values choose partitions; many would only be compared twice.
                    let location = if rows > LONG as f64 { IMPLIED } else { -1 };
                    let variable = variable(found.1, &there);
                    if let Some(condition) = is_one_of(variable, parameter, location) {
                        (*from).quals = pg_sys::make_and_qual((*from).quals, condition);
                    }
                }
            }
        }
    }
}

/// The columns of an entry that equal the anchor's key, as columns of that.
fn joined_on(
    pins: &ColumnPins<'_>,
    place: (usize, u32),
    columns: &[KeyColumn],
    (anchor, key): &((usize, u32), Vec<KeyColumn>),
) -> Option<Vec<KeyColumn>> {
    let part = |wanted: &KeyColumn| {
        let mut like_the_key =
            columns.iter().map(|column| KeyColumn { attribute: column.attribute, ..*wanted });
        like_the_key.find(|column| pins.equals(place, column, (*anchor, wanted.attribute)))
    };
    key.iter().map(part).collect()
}

/// The part of a table's rows that is left if so many values of a column are named one by one; `None`
/// if that leaves out too few.
fn part_left(count: f64, relid: pg_sys::Oid, number: i16, rows: f64) -> Option<f64> {
    if count > MOST_VALUES {
        return None;
    }
    // A table that nobody has analysed may be of any size.
    let all = distinct_values(relid, number, rows).or((rows > 0.0).then_some(rows));
    match all {
        None => Some(1.0),
        Some(all) => (count * WORTH <= all).then_some(count / all),
    }
}

/// Whether a column has a type, in which values travel as they are.
fn has_type(column: &KeyColumn, kind: pg_sys::Oid) -> bool {
    column.input_type == kind && is_builtin(kind)
}

/// A column of an entry.
fn variable(index: u32, column: &KeyColumn) -> *mut pg_sys::Var {
    let KeyColumn { attribute, input_type, collation, .. } = *column;
    // SAFETY: the call takes no pointer, and only allocates a node.
    unsafe { pg_sys::makeVar(index as i32, attribute, input_type, -1, collation, 0) }
}

/// What of the query is to be read for a table: the table, or the subquery that it is in, if that can
/// be read by itself.
unsafe fn part_with(levels: &Levels, pins: &ColumnPins<'_>, place: (usize, u32)) -> Option<Part> {
    let (mut at, index) = place;
    if at == 0 {
        return Some(Part::Entry(0, index));
    }
    while levels.level(at).outer? != 0 {
        at = levels.level(at).outer?;
    }
    let level = levels.level(at);
    // SAFETY: the statement is still valid.
    let is_alone = unsafe { !refers_to_outer_query(level.query) };
    match level.role {
        Role::From(index) if is_alone => Some(Part::Entry(0, index)),
        Role::Expression if is_alone => Some(Part::Select(at)),
        Role::From(_) | Role::Expression => Some(Part::Entry(place.0, place.1)),
        // SAFETY: the statement is still valid.
        Role::With if is_alone => match unsafe { pins.only_reference(at) } {
            Some((0, index)) => Some(Part::Entry(0, index)),
            _ => None,
        },
        Role::With | Role::Whole => None,
    }
}

/// Removes the WITH queries that nothing reads any more, because their readers have become sources.
unsafe fn leave_out_unread(query: *mut Query) {
    // SAFETY: the caller's copy; names are C strings.
    unsafe {
        loop {
            let levels = Levels::of(query);
            let is_read = |cte: *mut CommonTableExpr| {
                levels.iter().any(|(at, level)| {
                    cells::<RangeTblEntry>((*level.query).rtable).any(|entry| {
                        levels.behind(at, entry).is_some_and(|inner| {
                            levels.level(inner).query.cast() == (*cte).ctequery
                        })
                    })
                })
            };
            let all: Vec<_> = cells::<CommonTableExpr>((*query).cteList).collect();
            let read: Vec<_> = all.iter().copied().filter(|cte| is_read(*cte)).collect();
            if read.len() == all.len() {
                return;
            }
            (*query).cteList = list_of(read);
        }
    }
}
