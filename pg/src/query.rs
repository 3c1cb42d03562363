//! Queries on this server, with cached plans and a pinned search path.
//!
//! A pinned query runs under `search_path = pg_catalog, pg_temp`. It can name operators, functions and types without
//! a schema, and its plan stays valid when the session changes its own path. A query must not be pinned if it
//! resolves or prints names by the path (`regclass` from or to text, `format_type`, `pg_get_expr`), runs a user's
//! code, or reaches other nodes, to which the path is forwarded. Such a query qualifies every name.
//!
//! A cached plan is generic, and lasts until the statistics change. Text that is built at run time, and a join whose
//! plan must follow its arguments or a growing table, go through [`crate::rows::select`].

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_char};
use std::ptr::null_mut;

use cluster::environment::SEARCH_PATH;
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{Datum, Oid, SPIPlanPtr};
use pgrx::prelude::*;
use pgrx::spi::{SpiError, SpiHeapTupleData};

use crate::error::report::Report;
use crate::guc::with_settings;
use crate::rows::{FromRow, Required, TextRow};
use crate::transaction::isolation;

/// The plans of one text, each with the types of its parameters.
type Plans = Vec<(Vec<Oid>, SPIPlanPtr)>;

thread_local! {
    /// The plans of this backend, by their text.
    static PLANS: RefCell<HashMap<String, Plans>> = RefCell::default();
}

/// The rows of a pinned query, read with [`Access::Read`].
pub fn select<R>(text: &'static str, arguments: &[DatumWithOid<'_>]) -> Result<Vec<R>, Report>
where
    R: for<'a> FromRow<SpiHeapTupleData<'a>>,
{
    Query::Pinned(text).run(Access::Read, arguments, |rows| rows.typed().collect())
}

/// The first value of a pinned query, which must return a row. It runs with [`Access::Write`], and so assigns a
/// transaction id.
pub fn get_one<T: FromDatum + IntoDatum>(
    text: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Option<T>, Report> {
    Query::Pinned(text).run(Access::Write, arguments, |rows| {
        rows.typed().next().ok_or(SpiError::InvalidPosition)?
    })
}

/// Runs a pinned statement with [`Access::Write`].
pub fn update(text: &'static str, arguments: &[DatumWithOid<'_>]) -> Result<(), Report> {
    Query::Pinned(text).run(Access::Write, arguments, |_| Ok(()))
}

/// The text of one statement, and how it is planned.
#[derive(Clone, Copy)]
pub enum Query<'a> {
    /// Planned once in a backend, and run under the pinned search path.
    Pinned(&'static str),
    /// Planned once in a backend, and run under the caller's search path. Each distinct text takes memory for good.
    Unpinned(&'a str),
    /// Planned for this call, and run under the caller's search path.
    Uncached(&'a str),
}

/// What a statement sees, and whether it may write.
#[derive(Clone, Copy)]
pub enum Access<'a> {
    /// Like `Write` if the current (sub)transaction has an id. Otherwise the statement reads with the active snapshot.
    Read,
    /// Assigns a transaction id, increments the command counter and takes a snapshot as a client's statement does.
    Write,
    /// Increments the command counter and sees what is committed now, also under REPEATABLE READ, except in parallel
    /// mode. A transaction id is assigned only if the statement writes.
    Latest,
    /// Like `Latest`, but the snapshot is taken before the plan's locks at every isolation level.
    /// It is an error in parallel mode.
    Committed,
    /// Like `Write`, but a transaction id is assigned only if the statement writes on this server.
    Transaction,
    /// Like `Transaction`, but AFTER triggers fire with those of the running statement, as for a foreign key's action.
    Action,
    /// Only reads, and sees what the running statement sees.
    Active,
    /// Only reads, with the snapshot that the function returns once the statement is parsed.
    Snapshot(&'a dyn Fn() -> pg_sys::Snapshot),
}

impl Access<'_> {
    /// The snapshot, or null if SPI is to choose it, and whether the statement is read-only.
    #[allow(unsafe_code)]
    fn resolve(self) -> (pg_sys::Snapshot, bool) {
        let is_outdated = isolation() > pg_sys::XACT_READ_COMMITTED;
        // SAFETY: these functions need only a transaction, without which SPI could not have connected.
        unsafe {
            match self {
                Access::Read => {
                    let xid = pg_sys::GetCurrentTransactionIdIfAny();
                    (null_mut(), xid == pg_sys::InvalidTransactionId)
                }
                Access::Write => {
                    pg_sys::GetCurrentTransactionId();
                    (null_mut(), false)
                }
                Access::Latest if is_outdated && !pg_sys::IsInParallelMode() => {
                    (pg_sys::GetLatestSnapshot(), false)
                }
                Access::Latest | Access::Transaction | Access::Action => (null_mut(), false),
                Access::Committed => {
                    pg_sys::CommandCounterIncrement();
                    (pg_sys::GetLatestSnapshot(), false)
                }
                Access::Active => (null_mut(), true),
                Access::Snapshot(snapshot) => (snapshot(), true),
            }
        }
    }
}

impl Query<'_> {
    /// Runs the statement as the current user, and lets `take` read its rows. If PostgreSQL raises an error, the
    /// abort of the (sub)transaction restores the search path and cleans SPI up.
    #[allow(unsafe_code)]
    pub fn run<R>(
        self,
        access: Access<'_>,
        arguments: &[DatumWithOid<'_>],
        take: impl FnOnce(&Rows<'_>) -> Result<R, Report>,
    ) -> Result<R, Report> {
        let bind = |argument: &DatumWithOid<'_>| match argument.datum() {
            Some(datum) => (datum.sans_lifetime(), b' ' as c_char),
            None => (Datum::from(0), b'n' as c_char),
        };
        let (mut values, nulls): (Vec<_>, Vec<_>) = arguments.iter().map(bind).unzip();
        // SAFETY: the plan has a parameter of each argument's type, and SPI holds the result until `SPI_finish`.
        let execute = || unsafe {
            Spi::check_status(pg_sys::SPI_connect())?;
            let taken = self.plan(arguments).and_then(|plan| {
                let (snapshot, is_read_only) = access.resolve();
                Spi::check_status(pg_sys::SPI_execute_snapshot(
                    plan,
                    values.as_mut_ptr(),
                    nulls.as_ptr(),
                    snapshot,
                    null_mut(),
                    is_read_only,
                    !is_read_only && !matches!(access, Access::Action),
                    0,
                ))?;
                let mut rows =
                    Rows { columns: null_mut(), tuples: &[], count: pg_sys::SPI_processed };
                if let Some(table) = pg_sys::SPI_tuptable.as_ref() {
                    rows.columns = table.tupdesc;
                    rows.tuples = std::slice::from_raw_parts(table.vals, table.numvals as usize);
                }
                take(&rows)
            });
            pg_sys::SPI_finish();
            taken
        };
        match self {
            Query::Pinned(_) => with_settings(&[SEARCH_PATH], execute),
            Query::Unpinned(_) | Query::Uncached(_) => execute(),
        }
    }

    /// The statement's plan, from the cache or newly prepared. It is an error if SPI is not connected.
    #[allow(unsafe_code)]
    fn plan(self, arguments: &[DatumWithOid<'_>]) -> Result<SPIPlanPtr, Report> {
        let (text, is_cached) = match self {
            Query::Pinned(text) => (text, true),
            Query::Unpinned(text) => (text, true),
            Query::Uncached(text) => (text, false),
        };
        let types = || arguments.iter().map(DatumWithOid::oid);
        let find = |plans: &HashMap<String, Plans>| {
            let found =
                plans.get(text)?.iter().find(|(known, _)| types().eq(known.iter().copied()));
            found.map(|(_, plan)| *plan)
        };
        if is_cached && let Some(plan) = PLANS.with_borrow(find) {
            return Ok(plan);
        }
        let failed = || {
            Report::internal("could not prepare a query").detail(text.escape_debug().to_string())
        };
        let source = CString::new(text).map_err(|_| failed())?;
        let options = if is_cached { pg_sys::CURSOR_OPT_GENERIC_PLAN as i32 } else { 0 };
        let (count, mut types) = (arguments.len() as i32, Vec::from_iter(types()));
        // SAFETY: `types` has `count` elements, which SPI copies.
        let plan = unsafe {
            pg_sys::SPI_prepare_cursor(source.as_ptr(), count, types.as_mut_ptr(), options)
        };
        // SAFETY: SPI has just returned the plan. Once kept, it lives as long as the backend.
        if plan.is_null() || is_cached && unsafe { pg_sys::SPI_keepplan(plan) } != 0 {
            return Err(failed());
        }
        if is_cached {
            PLANS.with_borrow_mut(|plans| {
                plans.entry(text.to_owned()).or_default().push((types, plan))
            });
        }
        Ok(plan)
    }
}

/// The result of a statement, while SPI holds it.
pub struct Rows<'a> {
    columns: pg_sys::TupleDesc,
    tuples: &'a [pg_sys::HeapTuple],
    /// How many rows the statement has returned or changed.
    pub count: u64,
}

impl Rows<'_> {
    /// The type of a column, counted from 1; `None` if there is no row.
    #[allow(unsafe_code)]
    pub fn column_type(&self, column: i32) -> Option<Oid> {
        // SAFETY: a result with rows has a descriptor, and SPI checks the column's number.
        self.tuples.first().map(|_| unsafe { pg_sys::SPI_gettypeid(self.columns, column) })
    }

    /// For each row, a function from a column's number, counted from 1, to its value in SPI's memory; `None` is NULL.
    #[allow(unsafe_code)]
    pub fn datums(&self) -> impl Iterator<Item = impl Fn(i32) -> Option<Datum>> {
        self.tuples.iter().map(move |tuple| {
            move |column| {
                let mut is_null = true;
                // SAFETY: `columns` describes each of the tuples, and SPI checks the column's number.
                let value =
                    unsafe { pg_sys::SPI_getbinval(*tuple, self.columns, column, &mut is_null) };
                (!is_null).then_some(value)
            }
        })
    }

    /// The rows as values of `R`. A column of another type is an error.
    #[allow(unsafe_code)]
    pub fn typed<R>(&self) -> impl Iterator<Item = Result<R, Report>>
    where
        R: for<'a> FromRow<SpiHeapTupleData<'a>>,
    {
        self.tuples.iter().map(|tuple| {
            // SAFETY: `columns` describes each of the tuples.
            let row = unsafe { SpiHeapTupleData::new(self.columns, *tuple) }?;
            R::read(&row.required("a row of a result")?, 0)
        })
    }

    /// The rows, with every value printed as text.
    #[allow(unsafe_code)]
    pub fn text(&self) -> Vec<TextRow> {
        // SAFETY: `columns` describes each of the tuples, and `SPI_getvalue` returns a C string or null.
        let print = |tuple: &pg_sys::HeapTuple| unsafe {
            let value = |column| {
                let text = pg_sys::SPI_getvalue(*tuple, self.columns, column);
                (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy().into_owned())
            };
            (1..=(*self.columns).natts).map(value).collect()
        };
        self.tuples.iter().map(print).collect()
    }

    /// The first value of the first row, without a check of its type.
    ///
    /// # Safety
    /// The column has the representation of `T`, and `T` borrows nothing from it.
    #[allow(unsafe_code)]
    pub unsafe fn first_unchecked<T: FromDatum>(&self) -> Option<T> {
        let mut is_null = true;
        // SAFETY: `columns` describes the tuple, and the caller vouches for the type.
        unsafe {
            let value = pg_sys::SPI_getbinval(*self.tuples.first()?, self.columns, 1, &mut is_null);
            T::from_datum(value, is_null)
        }
    }
}
