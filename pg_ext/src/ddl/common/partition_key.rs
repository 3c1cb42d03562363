//! A user's partition key must put a row into the same partition on every node.

use pg::Report;
use pg::relation::printed_name;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use super::key_expression::{UNSTABLE_CAST, has_unstable_cast};
use crate::catalog::distribution_key::stored_expressions;
use crate::catalog::enum_keys::is_enum;
use crate::catalog::key_types::check_key_type;
use crate::catalog::queries;
use crate::node::serving::needs_catalog_0_3;

const STRATEGY: &str = "SELECT partstrat::text FROM pg_partitioned_table WHERE partrelid = $1";
const COLUMN_TYPES: &str = "
    SELECT array_agg(atttypid) FROM pg_partitioned_table, pg_attribute
    WHERE partrelid = $1 AND attrelid = $1 AND attnum = ANY (partattrs)";

/// Checks the partition key of a table that becomes replicated, if it has one.
#[allow(unsafe_code)]
pub fn check_partition_key(rel: Oid) -> Result<(), Report> {
    let Some(strategy) = queries::look_up_pinned::<String>(STRATEGY, &[rel.into()])? else {
        return Ok(());
    };
    // A key of expressions alone has no columns.
    let mut types =
        queries::look_up_pinned::<Vec<Oid>>(COLUMN_TYPES, &[rel.into()])?.unwrap_or_default();
    for expression in stored_expressions(rel)? {
        // SAFETY: `expression` is a valid tree, read from the partition key in the catalogue.
        unsafe {
            if has_unstable_cast(expression) {
                return Err(refusal(rel, UNSTABLE_CAST));
            }
            types.push(pg_sys::exprType(expression));
        }
    }
    types.into_iter().try_for_each(|kind| match strategy.as_str() {
        "h" if fdw::find_within(kind, &fdw::is_stored_as_oid).is_some() => Err(refusal(
            rel,
            "Enums and names of objects are hashed by OID, and OIDs differ between nodes.",
        )),
        "r" => check_range_type(rel, kind),
        _ => Ok(()),
    })
}

/// Checks the type by which a table is divided into ranges.
pub fn check_range_type(rel: Oid, type_oid: Oid) -> Result<(), Report> {
    match fdw::find_within(type_oid, &fdw::names_an_object) {
        Some(_) => {
            Err(refusal(rel, "Names of objects are ordered by OID, and OIDs differ between nodes."))
        }
        None => Ok(()),
    }
}

fn refusal(rel: Oid, reason: &str) -> Report {
    Report::not_supported(format!(
        "the partition key of table {} would differ between nodes",
        printed_name(rel)
    ))
    .detail(reason)
    .hint("Partition by a column of another type, such as text.")
}

/// Checks the type of a column by which a user distributes a table.
pub fn check_distribution_type(column: &str, type_oid: Oid) -> Result<(), Report> {
    match is_enum(type_oid) {
        true => needs_catalog_0_3("an enum as a distribution column"),
        false => check_key_type(column, type_oid),
    }
}
