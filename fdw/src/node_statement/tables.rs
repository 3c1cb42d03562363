//! What is known of the tables that a query reads: which they are, and how many rows and values there are.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr::null_mut;

use pg::lists::cells;
use pg::{Error, Report, compat};
use pgrx::pg_sys::{self, Node, NodeTag, Query, RTEKind, RangeTblEntry};

use super::exchange::Closed;
use super::private::Fragment;
use crate::cluster_map;
use crate::router::column_ref::OwnColumn;
use crate::router::decision::refuse;
use crate::router::gather::ARRAY_AGG;
use crate::router::levels::Levels;
use crate::router::order_dependence::picking_once;
use crate::router::partition_key::KeyColumn;
use crate::router::shape::needs_own_copy;

/// The greatest nesting depth at which queries are planned for an estimate.
const MAX_ESTIMATE_DEPTH: u32 = 2;
/// The row estimate of a query that is nested more deeply.
const DEFAULT_ROWS: f64 = 1000.0;

/// A table of the statement that is not the same on every node.
pub struct Read {
    /// Query and range table index.
    pub place: (usize, u32),
    /// The table.
    pub relid: pg_sys::Oid,
    /// Whether the table is sharded; otherwise it is read on this node.
    pub is_sharded: bool,
    /// The number of rows, as ANALYZE has counted them.
    pub rows: f64,
}

/// The tables of a statement that are not the same on every node, and subqueries that it takes whole.
///
/// # Safety
/// The statement is still valid.
pub unsafe fn tables_of(levels: &Levels) -> Result<Vec<Read>, Error> {
    let Some(map) = cluster_map::map() else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    let mut copies = Vec::new();
    for (at, level) in levels.iter() {
        // SAFETY: the statement is still valid.
        unsafe {
            for (index, entry) in (1u32..).zip(cells::<RangeTblEntry>((*level.query).rtable)) {
                let e = &*entry;
                if e.rtekind != RTEKind::RTE_RELATION || e.relkind as u8 == pg_sys::RELKIND_VIEW {
                    continue;
                }
                let (place, relid) = ((at, index), e.relid);
                let is_sharded = map.colocation_group(relid)?.is_some();
                let is_copy = map.is_replicated(relid)? && !needs_own_copy(level.query, index);
                let list = if is_copy { &mut copies } else { &mut found };
                list.push(Read { place, relid, is_sharded, rows: rows_of(relid) });
            }
        }
    }
    if !copies.is_empty() {
        let sharded: Vec<_> =
            found.iter().filter(|it| it.is_sharded).map(|it| it.place.0).collect();
        // SAFETY: the statement is still valid.
        unsafe {
            let picking = picking_once(levels, &sharded);
            copies.retain(|copy| picking.iter().any(|at| levels.reads(*at, copy.place.0)));
        }
    }
    found.append(&mut copies);
    Ok(found)
}

/// Refuses a statement whose replicated tables would not give every node the same rows.
///
/// # Safety
/// The statement is still valid, and reads only sharded and replicated tables.
pub unsafe fn check_copies_agree(levels: &Levels) -> Result<(), Error> {
    // SAFETY: the statement is still valid, and reads only sharded and replicated tables.
    match unsafe { tables_of(levels)? }.iter().any(|it| !it.is_sharded && it.place.0 != 0) {
        true => refuse("a subquery picks rows of a replicated table by their order"),
        false => Ok(()),
    }
}

/// The columns of an entry that can be told apart by their hashes.
///
/// # Safety
/// `entry` is a valid range table entry.
pub unsafe fn columns_of(entry: *mut RangeTblEntry) -> Vec<KeyColumn> {
    // SAFETY: a valid entry.
    unsafe {
        let (_, values) = compat::columns_of(entry, false);
        let column = |value: *mut Node| {
            let attribute = OwnColumn::of(value)?.number;
            let wanted = pg_sys::TYPECACHE_HASH_OPFAMILY as i32;
            let kind = &*pg_sys::lookup_type_cache(pg_sys::exprType(value), wanted);
            (kind.hash_opf != pg_sys::InvalidOid).then(|| KeyColumn {
                attribute,
                family: kind.hash_opf,
                input_type: pg_sys::exprType(value),
                collation: pg_sys::exprCollation(value),
            })
        };
        cells::<Node>(values).filter_map(column).collect()
    }
}

/// ANALYZE's estimate of a column's distinct values.
pub fn distinct_values(relid: pg_sys::Oid, number: i16, rows: f64) -> Option<f64> {
    // SAFETY: the row is one of pg_statistic.
    let distinct = read_statistics(relid, number, |row| unsafe {
        (*pg_sys::GETSTRUCT!(row).get().cast::<pg_sys::FormData_pg_statistic>()).stadistinct
    })?;
    // A negative value is a fraction of all rows.
    Some(if distinct < 0.0 { -distinct * rows } else { distinct })
}

/// The share of the rows that have a column's most common value; 0 if ANALYZE has found none that stands out.
pub fn greatest_frequency(relid: pg_sys::Oid, number: i16) -> Option<f64> {
    let (kind, parts) = (pg_sys::STATISTIC_KIND_MCV as i32, pg_sys::ATTSTATSSLOT_NUMBERS as i32);
    // SAFETY: the row is one of pg_statistic, and the numbers are read before they are freed.
    read_statistics(relid, number, |row| unsafe {
        let mut slot = pg_sys::AttStatsSlot::default();
        pg_sys::get_attstatsslot(&raw mut slot, row, kind, pg_sys::InvalidOid, parts);
        let greatest = if slot.nnumbers > 0 { *slot.numbers } else { 0.0 };
        pg_sys::free_attstatsslot(&raw mut slot);
        greatest
    })
}

/// Reads a number from a column's row of pg_statistic, that of inherited statistics if there is one.
fn read_statistics(
    relid: pg_sys::Oid,
    number: i16,
    read: impl Fn(pg_sys::HeapTuple) -> f32,
) -> Option<f64> {
    let cache = pg_sys::SysCacheIdentifier::STATRELATTINH as i32;
    // SAFETY: the row is read before its release.
    [true, false].into_iter().find_map(|is_inherited| unsafe {
        let row = pg_sys::SearchSysCache3(cache, relid.into(), number.into(), is_inherited.into());
        let found = (!row.is_null()).then(|| read(row))?;
        pg_sys::ReleaseSysCache(row);
        Some(found.into())
    })
}

/// How many rows a query returns, or the arrays of a source will be made of.
///
/// # Safety
/// `query` is valid; it is not changed.
pub unsafe fn estimate(query: *mut Query) -> f64 {
    thread_local! {
        static DEPTH: Cell<u32> = const { Cell::new(0) };
    }
    /// Counts down, also if planning fails.
    struct Within;
    impl Drop for Within {
        fn drop(&mut self) {
            DEPTH.set(DEPTH.get() - 1);
        }
    }
    // SAFETY: `query` is valid, and only a copy is planned.
    unsafe {
        if let Some(limit) = limit_of(query) {
            return limit;
        }
        // Planning may lead back here, for each query in a query.
        if DEPTH.get() >= MAX_ESTIMATE_DEPTH {
            return DEFAULT_ROWS;
        }
        DEPTH.set(DEPTH.get() + 1);
        let _within = Within;
        let _closed = Closed::begin();
        let copy: *mut Query = pg_sys::copyObjectImpl(query.cast()).cast();
        take_arrays_off(copy);
        let makes_arrays = (*copy).hasAggs && (*copy).groupClause.is_null();
        let planned = pg_sys::pg_plan_query(copy, c"".as_ptr(), 0, null_mut());
        let top = (*planned).planTree;
        if makes_arrays && !(*top).lefttree.is_null() {
            (*(*top).lefttree).plan_rows
        } else {
            (*top).plan_rows
        }
    }
}

/// Has a query return the rows that it makes arrays of. From 16 on each node can make arrays of its own
/// rows, and what is below the aggregate are the arrays.
unsafe fn take_arrays_off(copy: *mut Query) {
    // SAFETY: the caller's copy; casts follow the tags.
    unsafe {
        let makes_array = |call: *mut pg_sys::Aggref| {
            (*call).xpr.type_ == NodeTag::T_Aggref
                && (*call).aggfnoid == pg_sys::Oid::from(ARRAY_AGG)
                && (*call).aggdistinct.is_null()
                && (*call).aggorder.is_null()
                && (*call).aggfilter.is_null()
        };
        let outputs = || cells::<pg_sys::TargetEntry>((*copy).targetList);
        let is_of_arrays = (*copy).hasAggs
            && (*copy).groupClause.is_null()
            && (*copy).havingQual.is_null()
            && outputs().all(|output| {
                (*(*output).expr).type_ == NodeTag::T_Const || makes_array((*output).expr.cast())
            });
        if !is_of_arrays {
            return;
        }
        for output in outputs() {
            let call: *mut pg_sys::Aggref = (*output).expr.cast();
            if (*call).xpr.type_ == NodeTag::T_Aggref
                && let Some(argument) = cells::<pg_sys::TargetEntry>((*call).args).next()
            {
                (*output).expr = (*argument).expr;
            }
        }
        (*copy).hasAggs = false;
    }
}

/// The LIMIT of the one query that a source reads, if that is a number.
unsafe fn limit_of(source: *mut Query) -> Option<f64> {
    // SAFETY: a valid query; the cast follows the tag.
    unsafe {
        let levels = Levels::of(source);
        let inner = levels.behind(0, cells::<RangeTblEntry>((*source).rtable).next()?)?;
        let limit = (*levels.level(inner).query).limitCount.cast::<pg_sys::Const>();
        let is_number =
            !limit.is_null() && (*limit).xpr.type_ == NodeTag::T_Const && !(*limit).constisnull;
        is_number.then(|| (*limit).constvalue.value() as i64 as f64)
    }
}

/// The rows of a locked table, as ANALYZE has counted them.
pub fn rows_of(relid: pg_sys::Oid) -> f64 {
    // SAFETY: the relation is read while it is open.
    unsafe {
        let relation = pg_sys::table_open(relid, pg_sys::NoLock as i32);
        let rows = (*(*relation).rd_rel).reltuples;
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        f64::from(rows)
    }
}

/// The number of partitions that are here, and of all.
pub fn partitions(fragment: &Fragment) -> Result<(f64, f64), Error> {
    let Some(map) = cluster_map::map() else {
        return Err(Report::internal("a fragment is planned outside of a cluster").into());
    };
    let placement = map.placement(fragment.group)?;
    let here = map.local_node()?;
    let own = placement.iter().filter(|node| Some(**node) == here).count();
    Ok((own as f64, placement.len() as f64))
}
