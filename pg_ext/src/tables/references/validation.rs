//! Checking the rows that a table has when a foreign key between nodes is added or validated.

use std::collections::HashSet;
use std::rc::Rc;

use cluster::identifier::quote_identifier;
use cluster::metadata::LogVersion;
use pg::Report;
use pg::relation::{owner_of, printed_name, qualified_name};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use super::create::enforced_constraints;
use super::enforcement::check_references;
use super::key::{End, ForeignKey, key_of};
use super::lookup::{Values, without_nulls};
use super::violation::mixed_nulls;
use crate::catalog::ranges::has_ranges;
use crate::catalog::{ActingAs, queries};
use crate::node::serving::needs_version;
use crate::tables::portable::print;
use crate::txn::statement_snapshot::{LatestHere, with_latest_rows};

/// Rows that are fetched at a time.
const FETCH_ROWS: i64 = 1000;

/// Validates a table's rows on all nodes against those named foreign keys that are valid and that our triggers enforce.
/// The tables are locked against writing, or new rows obey the constraints already.
pub fn check_new(rel: Oid, names: &[String]) -> Result<(), Report> {
    let _latest = LatestHere::begin();
    let keys = queries::look_up_pinned::<Vec<Oid>>(
        "SELECT array_agg(k.oid ORDER BY k.conname) FROM pg_constraint AS k
         WHERE k.conrelid = $1 AND k.conname::text = ANY ($2) AND k.convalidated
           AND EXISTS (SELECT FROM pg_trigger AS t
                       WHERE t.tgconstraint = k.oid
                         AND t.tgfoid = to_regproc('shardman.keep_reference'))",
        &[rel.into(), names.to_vec().into()],
    )?;
    for constraint in keys.into_iter().flatten() {
        let key = key_of(constraint)?;
        let tables = [key.rel(End::Referencing), key.rel(End::Referenced)];
        if has_ranges(tables[0])? || has_ranges(tables[1])? {
            needs_version(
                LogVersion(3),
                "a foreign key between nodes of a table with subpartitions",
            )?;
        }
        with_latest_rows(&tables, || check_rows(&key))?;
    }
    Ok(())
}

/// Validates the keys at whose `end` a table is, after rows have come or gone without firing triggers.
pub fn check_after_bulk_change(rel: Oid, end: End) -> Result<(), Report> {
    let _latest = LatestHere::begin();
    for constraint in enforced_constraints(Some(rel))? {
        let key = key_of(constraint)?;
        if key.rel(end) != rel {
            continue;
        }
        let tables = [key.rel(End::Referencing), key.rel(End::Referenced)];
        {
            let _acting = ActingAs::owner_of_the_catalogs();
            for table in tables.map(qualified_name) {
                Spi::run(&format!("LOCK TABLE {table} IN SHARE ROW EXCLUSIVE MODE"))?;
            }
        }
        with_latest_rows(&tables, || check_rows(&key)).map_err(|mut report| {
            if end != End::Referenced
                || report.code != PgSqlErrorCode::ERRCODE_FOREIGN_KEY_VIOLATION
            {
                return report;
            }
            let (table, name) = (printed_name(rel), &key.name);
            report.message = format!(
                "removing a subpartition of {table} violates foreign key constraint \"{name}\""
            );
            report.hint("Delete or change the referencing rows first.")
        })?;
    }
    Ok(())
}

/// A query finds the rows that may violate the key, and they are checked like new ones. So a row is no violation
/// only because the query has read its node later than the node of the row that it references.
fn check_rows(key: &Rc<ForeignKey>) -> Result<(), Report> {
    let owner = owner_of(key.rel(End::Referencing));
    // Casts, and the planning of the query on each node, run the owner's functions, which a superuser must not.
    let reader = || ActingAs::keeping_keys(owner);
    // Privileges or policies may keep rows of another owner's table from the reader.
    let query = suspects(key, owner == owner_of(key.rel(End::Referenced)));
    let mut cursor = Some(Spi::connect_mut(|client| {
        let _acting = reader();
        client.try_open_cursor_mut(&query, &[]).map(|it| it.detach_into_name())
    })?);
    while let Some(name) = cursor.take() {
        let rows = Spi::connect(|client| -> Result<Vec<_>, Report> {
            let _acting = reader();
            let mut open = client.find_cursor(&name)?;
            let rows = printed(open.fetch(FETCH_ROWS)?)?;
            cursor = (rows.len() as i64 == FETCH_ROWS).then(|| open.detach_into_name());
            Ok(rows)
        })?;
        let mut seen = HashSet::new();
        let distinct = rows.iter().filter(|row| seen.insert(*row));
        let values: Option<Vec<Values>> = distinct.map(|row| without_nulls(row)).collect();
        let values = values.ok_or_else(|| mixed_nulls(key))?;
        if !values.is_empty() {
            check_references(&[(key.clone(), values)])?;
        }
    }
    Ok(())
}

/// The query for the referencing values that need a referenced row; with `joins`, only for those that have none.
fn suspects(key: &ForeignKey, joins: bool) -> String {
    let columns: Vec<_> = key
        .columns(End::Referencing)
        .map(|column| format!("y.{}", quote_identifier(&column.name)))
        .collect();
    // IS NOT NULL would look into the fields of a composite value.
    let present: Vec<_> = columns.iter().map(|it| format!("{it} IS DISTINCT FROM NULL")).collect();
    let query = format!(
        "SELECT {} FROM {} AS y WHERE ({})",
        columns.join(", "),
        qualified_name(key.rel(End::Referencing)),
        present.join(if key.is_full { " OR " } else { " AND " }),
    );
    if !joins {
        return query;
    }
    let equal = key.equal(End::Referenced, End::Referencing, |at| columns[at].clone());
    let referenced = qualified_name(key.rel(End::Referenced));
    format!("{query} AND NOT EXISTS (SELECT FROM {referenced} AS x WHERE {equal})")
}

/// The values of rows as the triggers print them.
#[allow(unsafe_code)]
fn printed(rows: pgrx::spi::SpiTupleTable<'_>) -> Result<Vec<Vec<Option<String>>>, Report> {
    let modes = fdw::TransmissionModes::enter(None);
    let mut all = Vec::new();
    for row in rows {
        let values = (1..=row.columns()).map(|at| {
            let value = row.get::<pgrx::AnyElement>(at)?;
            // SAFETY: SPI gives each value with its type, and has the rows until it is finished.
            Ok(value.map(|it| unsafe { print(it.oid(), it.datum()) }))
        });
        all.push(values.collect::<Result<_, Report>>()?);
    }
    modes.leave();
    Ok(all)
}
