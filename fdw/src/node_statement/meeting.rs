//! Chooses the columns by which the rows of large tables that are not colocated are exchanged.
#![allow(unsafe_code)]

use pg::Error;
use pg::lists::entry_at;
use pgrx::pg_sys::Query;

use super::apart::leading;
use super::exchange::is_forced;
use super::gather::{Meeting, bring_by};
use super::gathered::Gathered;
use super::tables::{Read, columns_of, distinct_values, tables_of};
use crate::cluster_map;
use crate::router::column_pins::{Column, ColumnPins};
use crate::router::levels::Levels;
use crate::router::partition_key::{KeyColumn, hash_key};
use crate::router::security::is_always_there;

/// With fewer rows in all tables together an exchange is not worth looking for.
const MIN_EXCHANGED_ROWS: f64 = 20_000.0;
/// The most meetings that are tried. Each attempt plans several statements.
const MAX_MEETINGS: usize = 12;

/// Has rows of tables that are joined on the same columns exchanged; `None` if there are no such tables.
///
/// # Safety
/// `query` is a valid SELECT that refers to nothing around it; it is not changed.
pub unsafe fn exchange(query: *mut Query) -> Result<Option<Gathered>, Error> {
    // SAFETY: `query` is a valid SELECT that refers to nothing around it.
    unsafe {
        if !(*query).rowMarks.is_null() {
            return Ok(None);
        }
        let levels = Levels::of(query);
        let Ok(pins) = ColumnPins::with_full_joins(&levels) else { return Ok(None) };
        let mut tables = tables_of(&levels)?;
        tables.retain(|table| table.is_sharded);
        if tables.iter().map(|table| table.rows).sum::<f64>() < MIN_EXCHANGED_ROWS && !is_forced() {
            return Ok(None);
        }
        tables.sort_by(|a, b| b.rows.total_cmp(&a.rows));
        let from = (*query).jointree.cast();
        let leader = leading(from, &|index| {
            tables.iter().any(|table| table.place == (0, index)).then_some(index)
        });
        let is_anchor = |table: &&Read| {
            let (at, index) = table.place;
            at == 0 && (leader == Some(index) || is_always_there(from, index))
        };
        let anchors: Vec<&Read> = tables.iter().filter(is_anchor).collect();
        let mut meetings = Vec::new();
        for anchor in &anchors {
            meetings.extend(by_anchor_key(anchor)?);
        }
        for anchor in &anchors {
            for table in tables.iter().filter(|table| table.place != anchor.place) {
                meetings.extend(by_other_key(&pins, anchor, table)?);
            }
        }
        for anchor in &anchors {
            meetings.extend(by_join_columns(query, &levels, &pins, anchor, &tables)?);
        }
        for meeting in meetings.into_iter().take(MAX_MEETINGS) {
            if let Some(gathered) = bring_by(query, &meeting)? {
                return Ok(Some(gathered));
            }
        }
        Ok(None)
    }
}

/// A meeting by the distribution columns of the anchor, whose rows stay.
fn by_anchor_key(anchor: &Read) -> Result<Option<Meeting>, Error> {
    meeting(anchor, anchor.place.1, hash_key(anchor.relid)?, false)
}

/// A meeting by the distribution columns of another table, whose rows stay.
fn by_other_key(
    pins: &ColumnPins<'_>,
    anchor: &Read,
    table: &Read,
) -> Result<Option<Meeting>, Error> {
    let as_anchors = |column: &KeyColumn| {
        let mut equal = pins.equal_columns(table.place, column).into_iter();
        let found = equal.find(|found| (found.0, found.1) == anchor.place)?;
        Some(KeyColumn { attribute: found.2, ..*column })
    };
    match hash_key(table.relid)?.iter().map(as_anchors).collect() {
        Some(key) => meeting(table, anchor.place.1, key, true),
        None => Ok(None),
    }
}

/// The meetings by any column on which the anchor is joined with another table. The rows of both move.
unsafe fn by_join_columns(
    query: *const Query,
    levels: &Levels,
    pins: &ColumnPins<'_>,
    anchor: &Read,
    tables: &[Read],
) -> Result<Vec<Meeting>, Error> {
    // Search from the other tables: the condition of an outer join applies only to its nullable side.
    let mut equal: Vec<Column> = Vec::new();
    for table in tables.iter().filter(|table| table.place != anchor.place) {
        // SAFETY: the statement is still valid; an entry of that query's range table.
        let columns = unsafe {
            let query = levels.level(table.place.0).query;
            columns_of(entry_at((*query).rtable, table.place.1))
        };
        for column in columns {
            let found = pins.equal_columns(table.place, &column).into_iter();
            equal.extend(found.filter(|found| (found.0, found.1) == anchor.place));
        }
    }
    // SAFETY: `query` is valid, and the anchor is in its range table.
    let mut columns = unsafe { columns_of(entry_at((*query).rtable, anchor.place.1)) };
    columns.retain(|column| equal.iter().any(|found| found.2 == column.attribute));
    // More distinct values give parts of more even size.
    let values = |column: &KeyColumn| {
        distinct_values(anchor.relid, column.attribute, anchor.rows).unwrap_or(0.0)
    };
    columns.sort_by(|a, b| values(b).total_cmp(&values(a)));
    let by = |column| meeting(anchor, anchor.place.1, vec![column], true).transpose();
    columns.into_iter().filter_map(by).collect()
}

/// A meeting on the nodes that have the partitions of `table`.
fn meeting(
    table: &Read,
    anchor: u32,
    key: Vec<KeyColumn>,
    moves_anchor: bool,
) -> Result<Option<Meeting>, Error> {
    let Some(map) = cluster_map::map() else { return Ok(None) };
    let group = map.colocation_group(table.relid)?;
    Ok(group.map(|group| Meeting { anchor, key, group, exchanges: true, moves_anchor }))
}
