//! Finding the partition of a row by a unique key.

use std::cell::Cell;
use std::ffi::c_char;

use fdw::UniqueKey;
use pg::query::{Access, Query, Rows};
use pg::relation::qualified_name;
use pg::{Report, compat};
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, Oid};
use pgrx::prelude::*;

use super::key::{equality_of, function, keys_of};
use crate::catalog::ActingAs;
use crate::tables::calls::function_info;

thread_local! {
    /// Whether the statement that is being planned may look rows up.
    static MAY_FIND: Cell<bool> = const { Cell::new(false) };
}

/// Called when the planner begins a statement. Only those that a client sends look rows up: what a function runs may
/// see rows of a statement that has not come to its end, of which the key's table knows nothing yet. Returns what
/// [`end_planning`] is to be given: planning may need queries of its own.
///
/// # Safety
/// Null or a C string.
#[allow(unsafe_code)]
pub unsafe fn begin_planning(source: *const c_char) -> bool {
    // SAFETY: reads a variable of the backend.
    MAY_FIND.replace(!source.is_null() && source == unsafe { pg_sys::debug_query_string })
}

/// Restores the state after planning. An error may skip this, since the next statement sets the state again.
pub fn end_planning(outer: bool) {
    MAY_FIND.set(outer);
}

/// Whether a client has sent the statement that is being planned.
pub fn is_for_client() -> bool {
    MAY_FIND.get()
}

/// The unique keys of a sharded table by which the statement that is being planned may look for rows.
pub fn to_look_up(rel: Oid) -> Result<Vec<UniqueKey>, Report> {
    if !is_for_client() {
        return Ok(Vec::new());
    }
    // The table of a key that is deferred lacks rows of the transaction.
    let plain = keys_of(rel)?.into_iter().filter(|key| !key.is_computed && key.deferral.is_none());
    plain
        .map(|key| {
            let columns = key.columns[..key.width].iter().map(|column| column.number).collect();
            Ok(UniqueKey { columns, kept_in: key.entries, finder: function("find_by_unique_key")? })
        })
        .collect()
}

function_info!(pg_finfo_find_by_unique_key_wrapper);

/// `shardman.find_by_unique_key()`: a distribution column of the row with these values; NULL if there
/// is none. Plans call it with the table to look into, the place of the column, and the values. It is
/// declared with one argument that users cannot give.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn find_by_unique_key_wrapper(call: FunctionCallInfo) -> Datum {
    // SAFETY: PostgreSQL calls it; no destructor is live here.
    unsafe {
        let value = pg::callback(|| Ok(find(call)?));
        (*call).isnull = value.is_none();
        value.unwrap_or(Datum::null())
    }
}

/// SAFETY: a call by the function manager.
#[allow(unsafe_code)]
unsafe fn find(call: FunctionCallInfo) -> Result<Option<Datum>, Report> {
    // SAFETY: `call` has `nargs` arguments, of the types in its expression.
    unsafe {
        let arguments = (*call).args.as_slice((*call).nargs as usize);
        let [kept_in, place, values @ ..] = arguments else { return Err(for_plans_only()) };
        if values.is_empty() {
            return Err(for_plans_only());
        }
        if values.iter().any(|value| value.isnull) {
            return Ok(None);
        }
        let (kept_in, place) =
            (Oid::from(kept_in.value.value() as u32), place.value.value() as i32);
        let type_at = |at| pg_sys::getBaseType(pg_sys::get_fn_expr_argtype((*call).flinfo, at));
        let values: Vec<_> =
            (2..).zip(values).map(|(at, it)| DatumWithOid::new(it.value, type_at(at))).collect();
        let statement = statement(kept_in, place, values.len())?;
        let _ahead = fdw::LookingAhead::begin();
        // Nobody else has privileges on the key's table. Operators of types are made by superusers.
        let _acting = ActingAs::owner_of_the_catalogs();
        Query::Unpinned(&statement).run(Access::Active, &values, only_value)
    }
}

/// The value that all rows have, in the memory of the query's caller; `None` if it is NULL or there is no row.
#[allow(unsafe_code)]
fn only_value(rows: &Rows<'_>) -> Result<Option<Datum>, Report> {
    let Some(kind) = rows.column_type(1) else { return Ok(None) };
    let mut values = rows.datums().map(|row| row(1));
    let (first, mut length, mut by_value) = (values.next().flatten(), 0, false);
    // SAFETY: the values are of type `kind`, and SPI is connected while there are `rows`.
    unsafe {
        pg_sys::get_typlenbyval(kind, &mut length, &mut by_value);
        let is_same = |other| match (first, other) {
            (Some(first), Some(other)) => compat::are_identical([first, other], by_value, length),
            (first, other) => first == other,
        };
        if !values.all(is_same) {
            return Err(seen_twice());
        }
        Ok(first.map(|value| pg_sys::SPI_datumTransfer(value, by_value, length.into())))
    }
}

/// The error for a value that two visible rows have. They may be in different partitions, and the plan reads one.
fn seen_twice() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access due to concurrent delete",
    )
    .detail(
        "This transaction has written a unique value that its snapshot still shows in another row.",
    )
    .hint("Run the transaction again.")
}

#[allow(unsafe_code)]
fn statement(kept_in: Oid, place: i32, width: usize) -> Result<String, Report> {
    let condition = |number| {
        // SAFETY: a syscache lookup. The key's columns are the table's first.
        let own = unsafe { pg_sys::get_atttype(kept_in, number as i16) };
        Ok(format!("k{number} {} ${number}", equality_of(own)?))
    };
    let conditions = (1..=width).map(condition).collect::<Result<Vec<_>, Report>>()?;
    let (table, conditions) = (qualified_name(kept_in), conditions.join(" AND "));
    Ok(format!("SELECT d{place} FROM {table} WHERE {conditions}"))
}

/// The error for a direct call of a function that only plans may call.
pub fn for_plans_only() -> Report {
    Report::not_supported("this function is for the plans of shardman only")
        .hint("Query the table by its unique columns instead.")
}
