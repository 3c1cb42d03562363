//! Finds a row of a copy by all of its columns, for tables without a usable primary key.

use cluster::identifier::quote_identifier;
use pg::Report;
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

/// Types whose values are equal if they print alike, so that an index on them can narrow the search.
const PLAINLY_EQUAL: [pg_sys::Oid; 13] = [
    pg_sys::BOOLOID,
    pg_sys::BYTEAOID,
    pg_sys::INT2OID,
    pg_sys::INT4OID,
    pg_sys::INT8OID,
    pg_sys::OIDOID,
    pg_sys::TEXTOID,
    pg_sys::BPCHAROID,
    pg_sys::VARCHAROID,
    pg_sys::DATEOID,
    pg_sys::TIMESTAMPOID,
    pg_sys::TIMESTAMPTZOID,
    pg_sys::UUIDOID,
];

/// The position of the first row of `table`, a qualified name, whose columns are NULL where the given values are, and
/// otherwise print like them. Many types have no equality, and others take 1.0 and 1.00 for the same.
pub fn find_row<'a>(
    table: &str,
    columns: impl Iterator<Item = (&'a str, Option<DatumWithOid<'a>>)>,
) -> Result<Option<pg_sys::ItemPointerData>, Report> {
    let (mut conditions, mut values) = (Vec::new(), Vec::new());
    for (name, value) in columns {
        let column = quote_identifier(name);
        let Some(value) = value else {
            // IS NULL would also be true of a composite value whose fields are all NULL.
            conditions.push(format!("{column} IS NOT DISTINCT FROM NULL"));
            continue;
        };
        let number = values.len() + 1;
        conditions.push(match PLAINLY_EQUAL.contains(&value.oid()) {
            true => format!("{column} OPERATOR(pg_catalog.=) ${number}"),
            // format() prints NULL as an empty string.
            false => format!("{column} IS DISTINCT FROM NULL"),
        });
        // Both sides are printed on this node, so the source's settings do not matter. A cast to text would lose some
        // differences, such as trailing blanks.
        conditions.push(format!(
            "pg_catalog.format('%s', {column}) COLLATE pg_catalog.\"C\" OPERATOR(pg_catalog.=) pg_catalog.format('%s', ${number})"
        ));
        values.push(value);
    }
    let query =
        format!("SELECT (SELECT ctid FROM {table} WHERE {} LIMIT 1)", conditions.join(" AND "));
    Ok(Spi::get_one_with_args(&query, &values)?)
}
