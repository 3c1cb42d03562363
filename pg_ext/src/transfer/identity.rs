//! The replica identity of a partition, and the index with which its copy finds changed rows.

use cluster::identifier::quote_identifier;
use pg::relation::{self, printed_name};
use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::queries;
use crate::partitions::lookup::{Leaf, with_subpartitions};

/// Prepares a leaf for publication: without a usable primary key it gets REPLICA IDENTITY FULL.
pub fn ensure_replica_identity(leaf: &Leaf) -> Result<(), Report> {
    if has_key(leaf.oid)? {
        return Ok(());
    }
    if has_generated(leaf.oid, 'v')? {
        return Err(keyless(leaf.parent));
    }
    set_replica_identity(leaf.oid, pg_sys::REPLICA_IDENTITY_FULL)
}

/// Creates the index with which the copy in `schema` finds rows if the leaf has no usable primary key.
pub fn create_lookup_index(leaf: &Leaf, schema: &str) -> Result<(), Report> {
    // By hash: every distribution column can be hashed, and has many values.
    let (name, table, column) = (leaf.finder(), leaf.within(schema), quote_identifier(&leaf.key));
    Ok(Spi::run(&format!("CREATE INDEX {name} ON {table} USING hash ({column})"))?)
}

/// Whether changes identify their rows by the replica identity that a table has by default. A key with
/// a generated column does not serve: PostgreSQL sends no such column before version 18. Nor does one with a
/// `reg*` value: once its object is dropped it is a number, which another row of the copy may have.
pub fn has_key(leaf: pg_sys::Oid) -> Result<bool, Report> {
    let types = query::get_one::<Vec<pg_sys::Oid>>(
        "SELECT (SELECT array_agg(atttypid) FROM pg_index JOIN pg_attribute ON attrelid = indrelid
                 WHERE indrelid = $1 AND indisprimary AND indimmediate AND indisvalid
                   AND attnum = ANY (indkey[0:indnkeyatts - 1])
                 HAVING bool_and(attgenerated = ''))",
        &[leaf.into()],
    )?;
    Ok(types.is_some_and(|types| {
        types.iter().all(|it| fdw::find_within(*it, &fdw::names_an_object).is_none())
    }))
}

/// Sets the replica identity of a table and its partitions.
pub fn set_replica_identity(table: pg_sys::Oid, kind: u8) -> Result<(), Report> {
    for table in with_subpartitions(vec![table])? {
        relation::set_replica_identity(table, kind);
    }
    Ok(())
}

/// Whether a table has generated columns: stored ones `s`, virtual ones `v`.
pub fn has_generated(table: pg_sys::Oid, kind: char) -> Result<bool, Report> {
    let found = query::get_one::<bool>(
        "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attgenerated::text = $2
               AND NOT attisdropped)",
        &[table.into(), kind.to_string().into()],
    )?;
    Ok(found == Some(true))
}

/// The error for a table on which PostgreSQL would refuse every UPDATE and DELETE while it is published.
fn keyless(table: pg_sys::Oid) -> Report {
    let name = printed_name(table);
    Report::not_supported(format!("cannot copy a partition of table {name}"))
        .detail("It has virtual generated columns, and no primary key to tell its rows apart by.")
        .hint(format!("ALTER TABLE {name} ADD PRIMARY KEY; then try again."))
}

/// Whether a table has REPLICA IDENTITY FULL, whatever the transaction's snapshot shows.
pub fn has_full_identity(table: pg_sys::Oid) -> Result<bool, Report> {
    let sql = "SELECT 1 FROM pg_catalog.pg_class
               WHERE oid OPERATOR(pg_catalog.=) $1 AND relreplident OPERATOR(pg_catalog.=) 'f'";
    Ok(!queries::read_latest(pg_sys::RelationRelationId, sql, &[table.into()])?.is_empty())
}
