//! Whether the nodes can each do their part of a query by themselves.
//!
//! They can if every row of the result is made of rows with one value of the distribution
//! columns: some sharded table, the *anchor*, is in each row, and all others are joined with it on
//! those columns. A replicated table may stand anywhere, since the anchor is always there: rows of
//! its own that meet nothing are not returned. A full join has an anchor on either side.
#![allow(unsafe_code)]

use pg::Error;
use pg::compat::{Clause, Clauses};
use pg::lists::{cells, entry_at};
use pgrx::pg_sys::{self, JoinType, Node, NodeTag};

use super::order::order_is_visible;
use crate::router::column_pins::{ColumnPins, KeyValue, Place, equates};
use crate::router::decision::refuse;
use crate::router::keys::same_hashing;
use crate::router::levels::{Levels, Role};
use crate::router::partition_key::{KeyColumn, hash_key};
use crate::router::routed::Table;
use crate::router::security::is_always_there;

/// A table whose rows are divided among the nodes by the values of `key`.
#[derive(Clone)]
pub struct Divided {
    /// Query and range table index.
    pub place: Place,
    /// The columns that decide a row's node.
    pub key: Vec<KeyColumn>,
}

impl Divided {
    /// Describes a sharded table, which is divided by its distribution columns.
    pub fn of(table: &Table) -> Result<Divided, Error> {
        Ok(Divided { place: table.place, key: hash_key(table.relid)? })
    }
}

/// A query whose rows each come from one node.
pub struct Apart<'a> {
    levels: &'a Levels,
    pins: ColumnPins<'a>,
    anchor: Place,
    key: Vec<KeyColumn>,
}

impl Apart<'_> {
    /// Finds the anchor, and checks that all other tables are joined with it.
    ///
    /// # Safety
    /// The statement of `levels` outlives the result; `tables` are its sharded tables.
    pub unsafe fn of<'a>(levels: &'a Levels, tables: &[Table]) -> Result<Apart<'a>, Error> {
        let tables = tables.iter().map(Divided::of).collect::<Result<Vec<_>, _>>()?;
        // SAFETY: the statement of `levels` outlives the result; `tables` are its sharded tables.
        unsafe { Apart::check_tables(levels, ColumnPins::of(levels)?, &tables) }
    }

    /// Like [`Apart::of`], for a SELECT. It accepts full joins, and any entries that are divided in the same way.
    ///
    /// # Safety
    /// The statement of `levels` outlives the result; `tables` are its own.
    pub unsafe fn of_select<'a>(
        levels: &'a Levels,
        tables: &[Divided],
    ) -> Result<Apart<'a>, Error> {
        // SAFETY: the statement of `levels` outlives the result; `tables` are its own.
        unsafe { Apart::check_tables(levels, ColumnPins::with_full_joins(levels)?, tables) }
    }

    unsafe fn check_tables<'a>(
        levels: &'a Levels,
        pins: ColumnPins<'a>,
        tables: &[Divided],
    ) -> Result<Apart<'a>, Error> {
        // SAFETY: the statement of `levels` outlives this call.
        unsafe {
            let Some(anchor) = anchor(levels, &pins, tables, 0) else {
                return refuse("no sharded table is in each of its rows");
            };
            let apart = Apart { levels, pins, anchor: anchor.place, key: anchor.key };
            for table in tables {
                if !same_hashing(&table.key, &apart.key) {
                    return refuse("its tables are not partitioned alike");
                }
                let is_joined = table.key.iter().zip(&apart.key).all(|(column, wanted)| {
                    apart.pins.equals(table.place, column, (apart.anchor, wanted.attribute))
                });
                if !is_joined {
                    return refuse("its tables are not joined on their distribution columns");
                }
                if !apart.is_read_once(table.place.0) {
                    return refuse("a WITH query over a sharded table is read more than once");
                }
            }
            Ok(apart)
        }
    }

    /// Whether the groups, windows and distinct rows of the whole query are each one node's.
    ///
    /// # Safety
    /// The statement is still valid.
    pub unsafe fn is_whole(&self) -> bool {
        // SAFETY: the statement is still valid.
        unsafe { stays_apart(self.levels, &self.pins, 0, self.anchor, &self.key) }
    }

    /// The distribution columns.
    pub fn key(&self) -> &[KeyColumn] {
        &self.key
    }

    /// The values that all rows have in the distribution columns, if they are fixed. For a single column this may be an
    /// array of values, and then the flag is set.
    pub fn key_values(&self) -> (Vec<KeyValue>, bool) {
        // Rows that match no row of the anchor may have other values.
        // SAFETY: the statement is still valid.
        if !unsafe { is_in_each_row(self.levels, self.anchor) } {
            return (Vec::new(), false);
        }
        let one = self.key.iter().map(|column| self.pins.value_of(self.anchor, column));
        if let Some(values) = one.collect::<Option<Vec<_>>>() {
            return (values, false);
        }
        match self.key.as_slice() {
            [column] => (self.pins.values_of(self.anchor, column).into_iter().collect(), true),
            _ => (Vec::new(), false),
        }
    }

    /// Whether the rows that an INSERT makes have the distribution values of those it reads.
    ///
    /// # Safety
    /// `values` are the target list of the statement, `target` is where it inserts.
    pub unsafe fn keeps_keys(
        &self,
        values: *mut pg_sys::List,
        target: Option<&Table>,
    ) -> Result<bool, Error> {
        let Some(target) = target else { return Ok(false) };
        let key = hash_key(target.relid)?;
        // SAFETY: `values` are the target list of the statement, `target` is where it inserts.
        let keeps = |column: &KeyColumn, wanted: &KeyColumn| unsafe {
            let value = cells::<pg_sys::TargetEntry>(values)
                .find(|entry| (**entry).resno == column.attribute);
            let Some(value) = value else { return false };
            let Some(found) = self.pins.column_of(0, (*value).expr.cast()) else { return false };
            let its = KeyColumn { attribute: found.2, ..*column };
            self.pins.is_never_missing(found)
                && self.pins.equals((found.0, found.1), &its, (self.anchor, wanted.attribute))
        };
        Ok(same_hashing(&key, &self.key)
            && key.iter().zip(&self.key).all(|(column, wanted)| keeps(column, wanted)))
    }

    /// Whether no WITH query around a level has two readers, whose rows would meet.
    fn is_read_once(&self, at: usize) -> bool {
        let mut at = Some(at);
        while let Some(here) = at {
            let level = self.levels.level(here);
            // SAFETY: the statement is still valid.
            if level.role == Role::With && unsafe { self.pins.only_reference(here) }.is_none() {
                return false;
            }
            at = level.outer;
        }
        true
    }
}

/// A sharded table that is in each row of a query, by itself or in a subquery.
unsafe fn anchor(
    levels: &Levels,
    pins: &ColumnPins<'_>,
    tables: &[Divided],
    at: usize,
) -> Option<Divided> {
    // SAFETY: the statement of `levels` outlives this call.
    unsafe {
        let query = levels.level(at).query;
        if !(*query).setOperations.is_null() {
            return None;
        }
        let from = (*query).jointree.cast();
        let leader = |index: u32| {
            if let Some(table) = tables.iter().find(|table| table.place == (at, index)) {
                return Some(table.clone());
            }
            let entry = entry_at((*query).rtable, index);
            let inner = levels.behind(at, entry)?;
            anchor(levels, pins, tables, inner)
                .filter(|table| stays_apart(levels, pins, inner, table.place, &table.key))
        };
        leading(from, &leader)
    }
}

/// Finds an entry that is in each row of a join tree and that `leader` accepts. A full join needs one on either side;
/// the left one is returned, and the right one has to equal it.
///
/// # Safety
/// `item` is a join tree of an analysed query.
pub unsafe fn leading<T>(item: *mut Node, leader: &dyn Fn(u32) -> Option<T>) -> Option<T> {
    // SAFETY: `item` is a join tree of an analysed query; casts follow the tags.
    unsafe {
        match (*item).type_ {
            NodeTag::T_RangeTblRef => leader((*item.cast::<pg_sys::RangeTblRef>()).rtindex as u32),
            NodeTag::T_FromExpr => cells::<Node>((*item.cast::<pg_sys::FromExpr>()).fromlist)
                .find_map(|item| leading(item, leader)),
            NodeTag::T_JoinExpr => {
                let join = &*item.cast::<pg_sys::JoinExpr>();
                let (left, right) = (|| leading(join.larg, leader), || leading(join.rarg, leader));
                match join.jointype {
                    JoinType::JOIN_INNER => left().or_else(right),
                    JoinType::JOIN_LEFT => left(),
                    JoinType::JOIN_RIGHT => right(),
                    JoinType::JOIN_FULL => left().filter(|_| right().is_some()),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

/// Whether a table is in each row of the whole query, through the queries around it.
unsafe fn is_in_each_row(levels: &Levels, place: Place) -> bool {
    let (mut at, mut index) = place;
    loop {
        let level = levels.level(at);
        // SAFETY: the statement is still valid.
        unsafe {
            if !is_always_there((*level.query).jointree.cast(), index) {
                return false;
            }
            (at, index) = match (level.outer, level.role) {
                (Some(outer), Role::From(index)) => (outer, index),
                (Some(_), Role::With) => {
                    let readers = levels.iter().flat_map(|(at, level)| {
                        let entries = cells::<pg_sys::RangeTblEntry>((*level.query).rtable);
                        (1u32..).zip(entries).map(move |(index, entry)| (at, index, entry))
                    });
                    let is_reader =
                        |(reader, _, entry): &(usize, u32, *mut pg_sys::RangeTblEntry)| {
                            levels.behind(*reader, *entry) == Some(at)
                        };
                    match readers.into_iter().find(is_reader) {
                        Some((at, index, _)) => (at, index),
                        None => return false,
                    }
                }
                _ => return true,
            };
        }
    }
}

/// Whether nothing that a query does with its rows brings together those of several keys.
unsafe fn stays_apart(
    levels: &Levels,
    pins: &ColumnPins<'_>,
    at: usize,
    anchor: Place,
    key: &[KeyColumn],
) -> bool {
    // SAFETY: the statement of `levels` outlives this call.
    unsafe {
        let query = &*levels.level(at).query;
        let has_key = |clauses: *mut pg_sys::List| {
            key.iter().all(|column| {
                cells::<pg_sys::SortGroupClause>(clauses).any(|clause| {
                    let entry =
                        pg_sys::get_sortgroupref_tle((*clause).tleSortGroupRef, query.targetList);
                    let Some(found) = pins.column_of(at, (*entry).expr.cast()) else {
                        return false;
                    };
                    let collation = pg_sys::exprCollation((*entry).expr.cast());
                    let place = (found.0, found.1);
                    let its = KeyColumn { attribute: found.2, ..*column };
                    found.0 == at
                        // A cast that only renames the type may bring another equality with it.
                        && equates((*clause).eqop, collation, column).is_some()
                        && pins.is_never_missing(found)
                        && pins.equals(place, &its, (anchor, column.attribute))
                })
            })
        };
        let is_the_whole = at == 0;
        Clauses::of_query(query).all(|clause| match clause {
            Clause::With | Clause::SubSelect | Clause::SetReturning => true,
            Clause::Aggregate | Clause::GroupBy | Clause::Having | Clause::FunctionalDependency => {
                has_key(query.groupClause)
            }
            Clause::Distinct | Clause::DistinctOn => has_key(query.distinctClause),
            Clause::Window => {
                !query.hasWindowFuncs
                    || cells::<pg_sys::WindowClause>(query.windowClause)
                        .all(|window| has_key((*window).partitionClause))
            }
            // The rows of all nodes are sorted and cut once more, but only for the whole query.
            Clause::Limit | Clause::WithTies => is_the_whole,
            Clause::OrderBy => is_the_whole || !order_is_visible(levels, pins, at),
            _ => false,
        })
    }
}
