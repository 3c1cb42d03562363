//! The extension's queries of the catalogues. All but [`select_one`] run as the catalogues' owner.
//!
//! Their results are used together with PostgreSQL's caches and are cached beyond the transaction, so they see what is
//! committed now, also under REPEATABLE READ. A query that is not pinned (see [`pg::query`]) must qualify every name,
//! since the user's search path is in force.

use pg::Report;
use pg::query::{Access, Query, Rows};
use pg::rows::TextRow;
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::user_switch::ActingAs;

/// The first value of a pinned query; `None` if it is NULL or there is no row.
pub fn look_up_pinned<T: FromDatum + IntoDatum>(
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Option<T>, Report> {
    run(Query::Pinned(query), Access::Latest, arguments, |rows| {
        rows.typed().next().unwrap_or(Ok(None))
    })
}

/// The first value of a query under the user's search path. Its type is not checked.
#[allow(unsafe_code)]
pub fn look_up<T: FromDatum>(
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Option<T>, Report> {
    // SAFETY: each caller names the type of its constant query's first column, as a type that owns its data.
    let first = |rows: &Rows<'_>| Ok(unsafe { rows.first_unchecked() });
    run(Query::Unpinned(query), Access::Latest, arguments, first)
}

/// The first value of a query that is planned for this call and runs with the current user's privileges. Unlike
/// `Spi::get_one` it assigns no transaction id, for which moves would wait.
pub fn select_one<T: FromDatum + IntoDatum>(
    query: &str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Option<T>, Report> {
    Ok(Spi::connect(|client| client.select(query, None, arguments)?.first().get_one())?)
}

/// Runs a pinned statement that changes the catalogues.
pub fn write_pinned(query: &'static str, arguments: &[DatumWithOid<'_>]) -> Result<(), Report> {
    run(Query::Pinned(query), Access::Latest, arguments, |_| Ok(()))
}

/// Runs a statement that changes the catalogues, under the user's search path.
pub fn write(query: &'static str, arguments: &[DatumWithOid<'_>]) -> Result<(), Report> {
    run(Query::Unpinned(query), Access::Latest, arguments, |_| Ok(()))
}

/// The rows of a query on the catalogue `source`, every value as text: what is committed now and
/// what this transaction has written, whatever snapshot the user's statement runs with.
#[allow(unsafe_code)]
pub fn read_latest(
    source: pg_sys::Oid,
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Vec<TextRow>, Report> {
    let snapshot = || catalog_snapshot(source);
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

/// Like [`read_latest`], for text that is built at run time. Planning it may take the transaction's snapshot.
pub fn read_latest_uncached(source: pg_sys::Oid, query: &str) -> Result<Vec<TextRow>, Report> {
    let snapshot = || catalog_snapshot(source);
    run(Query::Uncached(query), Access::Snapshot(&snapshot), &[], |rows| Ok(rows.text()))
}

/// The rows of a query as a snapshot sees them, every value as text.
pub fn read_with(
    snapshot: &dyn Fn() -> pg_sys::Snapshot,
    query: &'static str,
    arguments: &[DatumWithOid<'_>],
) -> Result<Vec<TextRow>, Report> {
    run(Query::Unpinned(query), Access::Snapshot(snapshot), arguments, |rows| Ok(rows.text()))
}

/// The snapshot with which PostgreSQL would read the catalogue `source`. It must be copied at once.
#[allow(unsafe_code)]
fn catalog_snapshot(source: pg_sys::Oid) -> pg_sys::Snapshot {
    // SAFETY: the function takes any OID.
    unsafe { pg_sys::GetCatalogSnapshot(source) }
}

fn run<R>(
    query: Query<'_>,
    access: Access<'_>,
    arguments: &[DatumWithOid<'_>],
    take: impl FnOnce(&Rows<'_>) -> Result<R, Report>,
) -> Result<R, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    query.run(access, arguments, take)
}
