//! Where the rows of large tables meet that are not kept together: by which columns they are exchanged.
#![allow(unsafe_code)]

use pg::Error;
use pgrx::pg_sys::{self, Query};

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
const FEW: f64 = 20_000.0;
/// Of so many ways at most it is found out whether they can be gone: each time some statements are planned.
const MOST: usize = 12;

/// Has rows of tables that are joined on the same columns exchanged; `None` if there are no such tables.
///
/// # Safety
/// `query` is a valid SELECT that refers to nothing around it; it is not changed.
pub unsafe fn exchange(query: *mut Query) -> Result<Option<Gathered>, Error> {
    // SAFETY: per the contract.
    unsafe {
        if !(*query).rowMarks.is_null() {
            return Ok(None);
        }
        let levels = Levels::of(query);
        let Ok(pins) = ColumnPins::with_full_joins(&levels) else { return Ok(None) };
        let mut tables = tables_of(&levels)?;
        tables.retain(|table| table.is_sharded);
        if tables.iter().map(|table| table.rows).sum::<f64>() < FEW && !is_forced() {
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
            meetings.extend(at_home(anchor)?);
        }
        for anchor in &anchors {
            for table in tables.iter().filter(|table| table.place != anchor.place) {
                meetings.extend(at_others(&pins, anchor, table)?);
            }
        }
        for anchor in &anchors {
            meetings.extend(anywhere(query, &levels, &pins, anchor, &tables)?);
        }
        for meeting in meetings.into_iter().take(MOST) {
            if let Some(gathered) = bring_by(query, &meeting)? {
                return Ok(Some(gathered));
            }
        }
        Ok(None)
    }
}

/// By the distribution columns of the anchor, which stays.
fn at_home(anchor: &Read) -> Result<Option<Meeting>, Error> {
    meeting(anchor, anchor.place.1, hash_key(anchor.relid)?, false)
}

/// By those of another table, which stays.
fn at_others(pins: &ColumnPins<'_>, anchor: &Read, table: &Read) -> Result<Option<Meeting>, Error> {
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

/// By any column that the anchor is joined on with another table: both travel.
unsafe fn anywhere(
    query: *const Query,
    levels: &Levels,
    pins: &ColumnPins<'_>,
    anchor: &Read,
    tables: &[Read],
) -> Result<Vec<Meeting>, Error> {
    // As seen from the others: conditions of an outer join count for the side that need not be there.
    let mut equal: Vec<Column> = Vec::new();
    for table in tables.iter().filter(|table| table.place != anchor.place) {
        // SAFETY: the statement lives; an entry of that query's range table.
        let columns = unsafe {
            let query = levels.level(table.place.0).query;
            columns_of(pg_sys::list_nth((*query).rtable, table.place.1 as i32 - 1).cast())
        };
        for column in columns {
            let found = pins.equal_columns(table.place, &column).into_iter();
            equal.extend(found.filter(|found| (found.0, found.1) == anchor.place));
        }
    }
    // SAFETY: as above.
    let mut columns =
        unsafe { columns_of(pg_sys::list_nth((*query).rtable, anchor.place.1 as i32 - 1).cast()) };
    columns.retain(|column| equal.iter().any(|found| found.2 == column.attribute));
    // The more values, the more alike are the parts.
    let values = |column: &KeyColumn| {
        distinct_values(anchor.relid, column.attribute, anchor.rows).unwrap_or(0.0)
    };
    columns.sort_by(|a, b| values(b).total_cmp(&values(a)));
    let by = |column| meeting(anchor, anchor.place.1, vec![column], true).transpose();
    columns.into_iter().filter_map(by).collect()
}

/// Where the partitions of a table are.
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
