//! What the planner knows of exchanged rows: how many there are for a node, and how many values each column has.
#![allow(unsafe_code)]

use std::ptr::null_mut;

use pg::callback;
use pgrx::pg_sys::{self, HeapTuple, RangeTblEntry};

use super::scan::estimate_in;

/// An estimate of the exchanged rows that one node receives.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Estimate {
    /// The number of rows.
    pub rows: f64,
    /// The number of distinct values in each column; 0 if unknown.
    pub distinct: Vec<f64>,
}

impl Estimate {
    /// Parses a comma-separated list of numbers.
    pub fn parse(text: &str) -> Estimate {
        let mut numbers = text.split(',').map(|number| number.parse().unwrap_or(0.0));
        Estimate { rows: numbers.next().unwrap_or(0.0), distinct: numbers.collect() }
    }
}

impl std::fmt::Display for Estimate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.0}", self.rows)?;
        self.distinct.iter().try_for_each(|values| write!(f, ",{values:.0}"))
    }
}

static mut PREVIOUS: pg_sys::get_relation_stats_hook_type = None;

/// Installs the hook. Called once, at load.
pub fn init() {
    // SAFETY: the hook is set at load, before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::get_relation_stats_hook;
        pg_sys::get_relation_stats_hook = Some(statistics);
    }
}

/// The hook that supplies statistics for exchanged rows; a frame without destructors.
unsafe extern "C-unwind" fn statistics(
    root: *mut pg_sys::PlannerInfo,
    entry: *mut RangeTblEntry,
    column: pg_sys::AttrNumber,
    found: *mut pg_sys::VariableStatData,
) -> bool {
    // SAFETY: called by the planner with valid pointers; no destructor here.
    unsafe {
        if let Some(previous) = PREVIOUS
            && previous(root, entry, column, found)
        {
            return true;
        }
        if (*entry).rtekind != pg_sys::RTEKind::RTE_FUNCTION {
            return false;
        }
        let tuple = callback(|| Ok(statistics_tuple(entry, column)));
        if tuple.is_null() {
            return false;
        }
        (*found).statsTuple = tuple;
        (*found).freefunc = Some(release);
        (*found).acl_ok = true;
        true
    }
}

/// A row of pg_statistic that says how many values a column has; null if that is not known.
unsafe fn statistics_tuple(entry: *mut RangeTblEntry, column: pg_sys::AttrNumber) -> HeapTuple {
    // SAFETY: a valid entry; memory made here, zeroed, with room for all that is written.
    unsafe {
        let Some(estimate) = estimate_in(entry) else { return null_mut() };
        let values = estimate.distinct.get(column as usize - 1).copied().unwrap_or(0.0);
        if values < 1.0 {
            return null_mut();
        }
        let header = size_of::<pg_sys::HeapTupleHeaderData>().next_multiple_of(8);
        let size = header + size_of::<pg_sys::FormData_pg_statistic>();
        let own = size_of::<pg_sys::HeapTupleData>().next_multiple_of(8);
        let tuple: HeapTuple = pg_sys::palloc0(own + size).cast();
        (*tuple).t_len = size as u32;
        (*tuple).t_data = tuple.byte_add(own).cast();
        (*(*tuple).t_data).t_hoff = header as u8;
        let form: *mut pg_sys::FormData_pg_statistic = (*tuple).t_data.byte_add(header).cast();
        (*form).stadistinct = values as f32;
        tuple
    }
}

/// Frees a statistics tuple; a frame without destructors.
unsafe extern "C-unwind" fn release(tuple: HeapTuple) {
    // SAFETY: the planner gives back what `statistics_tuple` made.
    unsafe {
        callback(|| {
            pg_sys::pfree(tuple.cast());
            Ok(())
        })
    }
}
