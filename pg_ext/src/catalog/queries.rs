//! The extension's queries of the catalogues, each planned once in a backend.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::CString;

use pg::Report;
use pg::rows::TextRow;
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::latest::{spi_failed, text_rows};
use super::user_switch::ActingAs;

thread_local! {
    static PLANS: RefCell<HashMap<&'static str, pg_sys::SPIPlanPtr>> = RefCell::default();
}

/// The first value of a query's first row, read as the owner of the catalogues.
pub fn look_up<T: FromDatum>(
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Option<T>, Report> {
    run(query, arguments, None, |table| {
        // SAFETY: `run` passes a result that SPI still holds, and the value is copied before SPI frees it.
        unsafe {
            let row = table.filter(|table| table.numvals > 0).map(|table| (table, *table.vals))?;
            let mut is_null = true;
            let value = pg_sys::SPI_getbinval(row.1, row.0.tupdesc, 1, &mut is_null);
            T::from_datum(value, is_null)
        }
    })
}

/// The first value of a query that is planned for this call and runs with the current user's privileges. Unlike
/// `Spi::get_one` it assigns no transaction id, for which moves would wait.
pub fn select_one<T: FromDatum + IntoDatum>(
    query: &str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Option<T>, Report> {
    Ok(Spi::connect(|client| client.select(query, None, arguments)?.first().get_one())?)
}

/// Runs a statement that changes the catalogues, as their owner.
pub fn write(query: &'static str, arguments: &[DatumWithOid<'_>]) -> Result<(), Report> {
    run(query, arguments, None, |_| ())
}

/// The rows of a query on the catalogue `source`, every value as text: what is committed now and
/// what this transaction has written, whatever snapshot the user's statement runs with.
pub fn read_latest(
    source: pg_sys::Oid,
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Vec<TextRow>, Report> {
    // SAFETY: the function takes any OID, and the snapshot that it returns is copied at once.
    let snapshot = || unsafe { pg_sys::GetCatalogSnapshot(source) };
    // SAFETY: the push is paired with a pop. An error ends the (sub)transaction, which pops the snapshot, too.
    unsafe {
        if pg_sys::ActiveSnapshotSet() {
            return read_with(&snapshot, query, arguments);
        }
        // Without an active snapshot, planning would take the transaction's, ahead of a LOCK TABLE.
        pg_sys::PushActiveSnapshot(snapshot());
        let rows = read_with(&snapshot, query, arguments);
        pg_sys::PopActiveSnapshot();
        rows
    }
}

/// The rows of a query as a snapshot sees them, every value as text.
pub fn read_with(
    snapshot: &dyn Fn() -> pg_sys::Snapshot,
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Vec<TextRow>, Report> {
    run(query, arguments, Some(snapshot), |table| {
        // SAFETY: SPI holds the result until this closure has returned.
        table.map(|table| unsafe { text_rows(table) }).unwrap_or_default()
    })
}

/// Runs a query with qualified names only, since the user's search_path is in force, and has
/// `take` look at its rows. With a `snapshot` it only reads. Without one it sees what is committed now, also under
/// REPEATABLE READ: results are used together with PostgreSQL's caches, and are cached beyond the transaction.
fn run<R>(
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
    snapshot: Option<&dyn Fn() -> pg_sys::Snapshot>,
    take: impl FnOnce(Option<&pg_sys::SPITupleTable>) -> R,
) -> Result<R, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let mut values: Vec<_> = arguments
        .iter()
        .map(|it| it.datum().map_or(pg_sys::Datum::from(0), |datum| datum.sans_lifetime()))
        .collect();
    let nulls: Vec<_> =
        arguments.iter().map(|it| if it.datum().is_some() { b' ' } else { b'n' } as _).collect();
    // SAFETY: the calls follow the order that SPI requires; an error on the way unwinds, and the transaction's end
    // cleans SPI up. There are as many values as the plan has parameters, which have the types of these arguments.
    unsafe {
        if pg_sys::SPI_connect() != pg_sys::SPI_OK_CONNECT as i32 {
            return Err(spi_failed("SPI_connect"));
        }
        let plan = plan(query, arguments)?;
        let is_read_only = snapshot.is_some();
        let is_outdated = pg_sys::XactIsoLevel as u32 > pg_sys::XACT_READ_COMMITTED;
        let snapshot = match snapshot {
            Some(snapshot) => snapshot(),
            None if is_outdated && !pg_sys::IsInParallelMode() => pg_sys::GetLatestSnapshot(),
            None => std::ptr::null_mut(),
        };
        let done = pg_sys::SPI_execute_snapshot(
            plan,
            values.as_mut_ptr(),
            nulls.as_ptr(),
            snapshot,
            std::ptr::null_mut(),
            is_read_only,
            !is_read_only,
            0,
        );
        if done < 0 {
            return Err(spi_failed("SPI_execute"));
        }
        let taken = take(pg_sys::SPI_tuptable.as_ref());
        pg_sys::SPI_finish();
        Ok(taken)
    }
}

/// The cached generic plan of a query, prepared at its first use.
///
/// SAFETY: SPI is connected.
unsafe fn plan(
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<pg_sys::SPIPlanPtr, Report> {
    if let Some(plan) = PLANS.with_borrow(|plans| plans.get(query).copied()) {
        return Ok(plan);
    }
    let text = CString::new(query).map_err(|_| spi_failed("The query"))?;
    let mut types: Vec<_> = arguments.iter().map(DatumWithOid::oid).collect();
    // SAFETY: SPI is connected, and `types` has `number` elements. A kept plan lives as long as the backend.
    let plan = unsafe {
        let options = pg_sys::CURSOR_OPT_GENERIC_PLAN as i32;
        let number = types.len() as i32;
        let plan = pg_sys::SPI_prepare_cursor(text.as_ptr(), number, types.as_mut_ptr(), options);
        if plan.is_null() || pg_sys::SPI_keepplan(plan) != 0 {
            return Err(spi_failed("SPI_prepare"));
        }
        plan
    };
    PLANS.with_borrow_mut(|plans| plans.insert(query, plan));
    Ok(plan)
}
