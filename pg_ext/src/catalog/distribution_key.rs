//! Reads the distribution key of a sharded table from PostgreSQL's catalogues.

use std::ffi::CString;

use pg::Report;
use pg::lists::cells;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use super::queries;
use super::registry::{ShardedTable, registry};

/// The type of the expression that a table is sharded by, if it is. The table is not locked.
#[allow(unsafe_code)]
pub fn type_of_key_expression(rel: Oid) -> Result<Option<Oid>, Report> {
    // SAFETY: `stored_expressions` returns valid, analysed expressions.
    Ok(stored_expressions(rel)?.first().map(|it| unsafe { pg_sys::exprType(*it) }))
}

/// The expressions of a table's partition key.
#[allow(unsafe_code)]
pub fn stored_expressions(rel: Oid) -> Result<Vec<*mut pg_sys::Node>, Report> {
    let stored = queries::look_up_pinned::<String>(
        "SELECT partexprs::text FROM pg_partitioned_table WHERE partrelid = $1",
        &[rel.into()],
    )?;
    let stored = stored.and_then(|stored| CString::new(stored).ok());
    // SAFETY: postgreSQL has stored a list of expressions.
    Ok(stored.map_or(Vec::new(), |it| unsafe {
        cells(pg_sys::stringToNode(it.as_ptr()).cast()).collect()
    }))
}

/// Whether a table has one partition.
pub fn is_whole(table: &ShardedTable) -> Result<bool, Report> {
    Ok(registry()?.placement(table.group_id).is_some_and(|nodes| nodes.len() == 1))
}

/// The columns that a unique key of a table must have.
pub fn key_columns(table: &ShardedTable) -> Result<Vec<String>, Report> {
    Ok(if is_whole(table)? { Vec::new() } else { table.distribution_columns.clone() })
}
