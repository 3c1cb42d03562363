//! The one value of the distribution columns that a statement is about.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pg::Error;
use pg::functions::calls_any;
use pg::lists::cells;
use pg::nodes::depends_on_rows;
use pgrx::pg_sys::{self, CmdType, Node, RTEKind};

use super::column_pins::{ColumnPins, KeyValue, same_for_all_rows};
use super::column_ref::OwnColumn;
use super::decision::refuse;
use super::hoist::Hoist;
use super::levels::Levels;
use super::merge::actions;
use super::partition_key::{KeyColumn, hash_key};
use super::routed::Table;
use super::rows;
use super::unique::Found;
use crate::shippable::sees_inserted_rows;

/// The most values in VALUES that are sent as parameters. More are better sent by COPY.
const MOST_VALUES: usize = 1000;

/// Whether rows with equal values lie in partitions of the same number.
pub fn same_hashing(a: &[KeyColumn], b: &[KeyColumn]) -> bool {
    let parts = |column: &KeyColumn| (column.family, column.input_type, column.collation);
    a.iter().map(parts).eq(b.iter().map(parts))
}

/// The value of a key column, `None` for NULL, and what hashes it.
#[derive(Clone, Copy)]
pub struct KeyPart {
    /// The expression, in the query's own tree.
    pub value: Option<*mut Node>,
    /// The hash function that partition pruning would use.
    pub function: pg_sys::Oid,
}

impl KeyPart {
    fn is_same(&self, other: &KeyPart) -> bool {
        let node = |part: &KeyPart| part.value.unwrap_or_default().cast::<c_void>();
        // SAFETY: null or valid expressions.
        self.function == other.function && unsafe { pg_sys::equal(node(self), node(other)) }
    }
}

/// What the distribution columns of all tables are fixed to.
///
/// # Safety
/// `query` is valid, `pins` and `tables` are its own.
pub unsafe fn fixed_keys(
    query: *const pg_sys::Query,
    pins: &ColumnPins<'_>,
    tables: &[Table],
    columns: &[KeyColumn],
) -> Result<Vec<KeyPart>, Error> {
    // SAFETY: a valid query.
    unsafe {
        let mut common: Option<Vec<KeyPart>> = None;
        let mut found = None;
        let may_look_up = matches!(
            (*query).commandType,
            CmdType::CMD_SELECT | CmdType::CMD_UPDATE | CmdType::CMD_DELETE
        );
        for table in tables {
            let columns =
                if table.relid == tables[0].relid { columns } else { &hash_key(table.relid)? };
            let is_inserted_to = (*query).commandType == CmdType::CMD_INSERT
                && table.place == (0, (*query).resultRelation as u32);
            let keys = if is_inserted_to {
                inserted_keys(query, pins, columns)?
            } else {
                let value = |column| {
                    let KeyValue { value, function } = pins.value_of(table.place, column)?;
                    Some(KeyPart { value: Some(value), function })
                };
                let fixed = match columns.iter().map(value).collect() {
                    None if may_look_up => {
                        if found.is_none() {
                            found = Some(Found::among(tables, pins)?);
                        }
                        found.as_ref().and_then(|found| found.keys_of(table, columns, pins))
                    }
                    fixed => fixed,
                };
                match fixed {
                    Some(keys) => keys,
                    None => {
                        return refuse(
                            "a table is not fixed to one value of its distribution column",
                        );
                    }
                }
            };
            if (*query).commandType == CmdType::CMD_MERGE
                && table.place == (0, (*query).resultRelation as u32)
            {
                check_merged_keys(query, pins, columns, &keys)?;
            }
            match &common {
                None => common = Some(keys),
                Some(first) if first.iter().zip(&keys).all(|(a, b)| a.is_same(b)) => {}
                Some(_) => return refuse("its tables are fixed to different values"),
            }
        }
        Ok(common.unwrap_or_default())
    }
}

/// Checks that the rows which a MERGE inserts have the same key as those that it changes.
unsafe fn check_merged_keys(
    query: *const pg_sys::Query,
    pins: &ColumnPins<'_>,
    columns: &[KeyColumn],
    keys: &[KeyPart],
) -> Result<(), Error> {
    // SAFETY: a valid MERGE.
    unsafe {
        for action in actions(query).filter(|a| (**a).commandType == CmdType::CMD_INSERT) {
            for (column, key) in columns.iter().zip(keys) {
                let new = cells::<pg_sys::TargetEntry>((*action).targetList)
                    .find(|entry| (**entry).resno == column.attribute)
                    .and_then(|entry| pins.value_of_expression(0, (*entry).expr.cast(), column))
                    .map(|found| KeyPart { value: Some(found.value), function: found.function });
                if new.is_none_or(|new| !new.is_same(key)) {
                    return refuse("it inserts rows of another value of a distribution column");
                }
            }
        }
        Ok(())
    }
}

/// What an INSERT puts into the key columns.
unsafe fn inserted_keys(
    query: *const pg_sys::Query,
    pins: &ColumnPins<'_>,
    columns: &[KeyColumn],
) -> Result<Vec<KeyPart>, Error> {
    // SAFETY: a valid query of this kind.
    unsafe {
        let from = (*query).jointree;
        let is_one_row = from.is_null() || (*from).fromlist.is_null();
        let mut keys = Vec::new();
        for column in columns {
            let Some(mut function) = column.hash_function(column.input_type) else {
                return refuse("a key column's type has no extended hash function");
            };
            let value = cells::<pg_sys::TargetEntry>((*query).targetList)
                .find(|entry| (**entry).resno == column.attribute)
                .map(|entry| (*entry).expr.cast::<Node>());
            let fixed = match value {
                // Evaluated once, whatever it is.
                Some(value) if is_one_row && !depends_on_rows(value) => Some(value),
                Some(_) if is_one_row => {
                    return refuse("it computes the value of a distribution column from rows");
                }
                None => None,
                Some(value) => match values_of_rows(query, value) {
                    Some(rows) => match rows.split_first() {
                        Some((first, others))
                            if same_for_all_rows(*first)
                                && others
                                    .iter()
                                    .all(|o| pg_sys::equal((*o).cast(), (*first).cast())) =>
                        {
                            Some(*first)
                        }
                        _ => {
                            return refuse(
                                "its rows are for different values of a distribution column",
                            );
                        }
                    },
                    None => match pins.value_of_expression(0, value, column) {
                        // The value of a condition may have another type than the column.
                        Some(found) => {
                            function = found.function;
                            Some(found.value)
                        }
                        None => {
                            return refuse(
                                "it inserts rows of more than one value of a distribution column",
                            );
                        }
                    },
                },
            };
            keys.push(KeyPart { value: fixed, function });
        }
        Ok(keys)
    }
}

/// What a column of VALUES holds in each row, if `node` is such a column.
unsafe fn values_of_rows(query: *const pg_sys::Query, node: *mut Node) -> Option<Vec<*mut Node>> {
    // SAFETY: a valid query, completed; casts follow the tags.
    unsafe {
        let (index, entry) = rows::values_of(query)?;
        let column =
            OwnColumn::of(node).filter(|it| it.entry == index as u32 && it.is_ordinary())?;
        let at = i32::from(column.number) - 1;
        let rows = cells::<pg_sys::List>((*entry).values_lists);
        Some(rows.map(|row| pg_sys::list_nth(row, at).cast()).collect())
    }
}

/// The values of an INSERT are computed here, once.
///
/// # Safety
/// `query` is valid, `levels` are its own.
pub unsafe fn want_values(
    query: *const pg_sys::Query,
    levels: &Levels,
    hoist: &mut Hoist,
) -> Result<(), Error> {
    // SAFETY: a valid query; lists hold what analysis has put there.
    unsafe {
        let from = (*query).jointree;
        let is_one_row = from.is_null() || (*from).fromlist.is_null();
        for entry in cells::<pg_sys::TargetEntry>((*query).targetList) {
            let expression: *mut Node = (*entry).expr.cast();
            if !depends_on_rows(expression) {
                if !is_one_row && pg_sys::contain_volatile_functions(expression) {
                    return refuse("it computes a new default value for each of its rows");
                }
                hoist.want_assigned(expression);
            } else if is_one_row && (*query).hasTargetSRFs {
                return refuse("it inserts rows that a function returns");
            }
        }
        want_rows(levels, hoist)
    }
}

/// The VALUES of a statement that writes are computed here, once.
///
/// # Safety
/// `levels` are a valid statement's.
pub unsafe fn want_rows(levels: &Levels, hoist: &mut Hoist) -> Result<(), Error> {
    // SAFETY: `levels` are a valid statement's; lists hold what analysis has put there.
    unsafe {
        let mut count = 0;
        for (at, level) in levels.iter() {
            for entry in cells::<pg_sys::RangeTblEntry>((*level.query).rtable) {
                if (*entry).rtekind != RTEKind::RTE_VALUES {
                    continue;
                }
                let is_inserted = rows::values_of(level.query).is_some_and(|it| it.1 == entry);
                check_computed_once(levels, at, &*entry, is_inserted)?;
                for row in cells::<pg_sys::List>((*entry).values_lists) {
                    for value in cells::<Node>(row).filter(|value| !depends_on_rows(*value)) {
                        count += 1;
                        if is_inserted { hoist.want_assigned(value) } else { hoist.want(value) }
                    }
                }
            }
        }
        if count > MOST_VALUES {
            return refuse("it contains more values than are sent as parameters");
        }
        Ok(())
    }
}

/// Refuses a list of values of the query `at` if it matters when, or how often, they are computed.
///
/// SAFETY: the statement is still valid, and `entry` is such a list of that query.
unsafe fn check_computed_once(
    levels: &Levels,
    at: usize,
    entry: &pg_sys::RangeTblEntry,
    is_inserted: bool,
) -> Result<(), Error> {
    // SAFETY: guarded walks of the statement's own nodes.
    unsafe {
        let rows = entry.values_lists;
        let is_insert = (*levels.level(0).query).commandType == CmdType::CMD_INSERT;
        let may_be_skipped = is_insert && !is_inserted;
        let may_be_repeated =
            entry.lateral || levels.outwards(at).any(|at| levels.is_correlated(at));
        if (may_be_skipped || may_be_repeated) && pg_sys::contain_volatile_functions(rows.cast()) {
            return refuse("its list of values is computed as often as rows need it");
        }
        if is_insert
            && cells::<pg_sys::List>(rows).count() > 1
            && calls_any(rows.cast(), sees_inserted_rows)
        {
            return refuse("a function in its list of values may read the rows before it");
        }
        Ok(())
    }
}
