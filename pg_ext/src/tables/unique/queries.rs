//! Statements that enforce keys, each planned once in a backend.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{CString, c_char};

use pg::Report;
use pgrx::pg_sys::{self, Datum, Oid, SPIPlanPtr};

use super::entry::{Entry, Value};
use super::key::{Column, Key};
use crate::catalog::ActingAs;

/// A text and the types of its parameters.
type Prepared = (String, Vec<Oid>);

thread_local! {
    static PLANS: RefCell<HashMap<Prepared, SPIPlanPtr>> = RefCell::default();
}

/// What a statement sees.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sees {
    /// What the running statement sees; it writes nothing.
    Same,
    /// What the transaction sees, with all that it has done.
    All,
    /// What the transaction has done and all that others have committed, even at REPEATABLE READ.
    Latest,
}

/// Runs a statement about the tables of keys.
///
/// # Safety
/// `values` and `nulls` have an element for each of `types`, and the values are of those types.
pub unsafe fn run<R>(
    statement: String,
    types: Vec<Oid>,
    values: &mut [Datum],
    nulls: &[c_char],
    sees: Sees,
    take: impl FnOnce() -> R,
) -> Result<R, Report> {
    // Nobody else has privileges on these tables. Operators of types are made by superusers.
    let acting = ActingAs::owner_of_the_catalogs();
    // SAFETY: `values` and `nulls` have an element for each of `types`, and the values are of those types.
    unsafe { run_prepared_as(acting, statement, types, values, nulls, sees, take) }
}

/// Runs a statement whose parameters are values of columns.
pub fn run_with<'a, R>(
    acting: ActingAs,
    statement: String,
    values: impl Iterator<Item = (&'a Column, &'a Value)>,
    take: impl FnOnce() -> R,
) -> Result<R, Report> {
    let null = |value: &Value| if *value == Value::Null { b'n' } else { b' ' } as c_char;
    let (types, mut datums, nulls): (Vec<_>, Vec<_>, Vec<_>) =
        values.map(|(column, value)| (column.type_oid, value.datum(), null(value))).collect();
    // SAFETY: the three vectors have an element for each column, and the values outlive the call.
    unsafe { run_prepared_as(acting, statement, types, &mut datums, &nulls, Sees::All, take) }
}

/// How many rows the last statement has found or changed.
pub fn count() -> u64 {
    // SAFETY: reads a variable of the backend.
    unsafe { pg_sys::SPI_processed }
}

/// The rows that the last statement has returned, which are whole rows of a key's table. Call it while SPI is
/// connected.
pub fn entries(key: &Key) -> Vec<Entry> {
    // SAFETY: such a statement leaves a table with `count()` rows, whose columns are the key's.
    unsafe {
        let table = &*pg_sys::SPI_tuptable;
        let entry = |row: usize| {
            let value = |(number, column)| {
                let mut is_null = false;
                let value = pg_sys::SPI_getbinval(
                    *table.vals.add(row),
                    table.tupdesc,
                    number,
                    &raw mut is_null,
                );
                Value::copy(column, value, is_null)
            };
            (1..).zip(&key.columns).map(value).collect()
        };
        (0..count() as usize).map(entry).collect()
    }
}

/// Runs a statement and lets `take` read its result while SPI is connected. All names must be schema-qualified.
///
/// # Safety
/// `values` and `nulls` have an element for each of `types`, and the values are of those types.
pub unsafe fn run_prepared_as<R>(
    _acting: ActingAs,
    statement: String,
    types: Vec<Oid>,
    values: &mut [Datum],
    nulls: &[c_char],
    sees: Sees,
    take: impl FnOnce() -> R,
) -> Result<R, Report> {
    // SAFETY: guarded calls in the order that SPI asks for; an error on the way unwinds, and the end of the
    // transaction, or subtransaction, cleans SPI up.
    unsafe {
        if pg_sys::SPI_connect() != pg_sys::SPI_OK_CONNECT as i32 {
            return Err(failed("SPI_connect"));
        }
        let plan = plan((statement, types))?;
        let snapshot = match sees {
            Sees::Latest => {
                pg_sys::CommandCounterIncrement();
                pg_sys::GetLatestSnapshot()
            }
            _ => std::ptr::null_mut(),
        };
        let done = pg_sys::SPI_execute_snapshot(
            plan,
            values.as_mut_ptr(),
            nulls.as_ptr(),
            snapshot,
            std::ptr::null_mut(),
            sees == Sees::Same,
            true,
            0,
        );
        if done < 0 {
            return Err(failed("SPI_execute_snapshot"));
        }
        let taken = take();
        pg_sys::SPI_finish();
        Ok(taken)
    }
}

/// SAFETY: SPI is connected.
unsafe fn plan(wanted: Prepared) -> Result<SPIPlanPtr, Report> {
    if let Some(plan) = PLANS.with_borrow(|plans| plans.get(&wanted).copied()) {
        return Ok(plan);
    }
    let text = CString::new(wanted.0.as_str()).map_err(|_| failed("The text"))?;
    let mut types = wanted.1.clone();
    // SAFETY: SPI is connected; a plan that is kept lives as long as the backend.
    let plan = unsafe {
        let (number, options) = (types.len() as i32, pg_sys::CURSOR_OPT_GENERIC_PLAN as i32);
        let plan = pg_sys::SPI_prepare_cursor(text.as_ptr(), number, types.as_mut_ptr(), options);
        if plan.is_null() || pg_sys::SPI_keepplan(plan) != 0 {
            return Err(failed("SPI_prepare"));
        }
        plan
    };
    PLANS.with_borrow_mut(|plans| plans.insert(wanted, plan));
    Ok(plan)
}

fn failed(what: &str) -> Report {
    Report::internal("could not check a key").detail(format!("{what} failed."))
}
