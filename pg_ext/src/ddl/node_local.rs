//! Warnings for data that looks like the cluster's and stays on one node: large objects, and the rows
//! of ordinary tables that `shardman.broadcast_ddl` creates everywhere. Both work for a program that
//! always uses the same node, so neither is refused.

use std::cell::Cell;

use pgrx::pg_sys::panic::ErrorReport;
use pgrx::prelude::*;

use super::fences::relation_of;
use super::requested::read_options;
use crate::catalog::registry;
use crate::lists::{elements, text};
use crate::report::Report;
use crate::{compat, settings};

thread_local! {
    /// The last transaction that was warned about large objects.
    static WARNED_IN: Cell<pg_sys::LocalTransactionId> = const { Cell::new(0) };
}

/// Called when a large object has been created. Warns once in a transaction.
pub fn after_large_object() -> Result<(), Report> {
    let transaction = compat::local_transaction_id();
    if super::is_major_upgrade()
        || WARNED_IN.replace(transaction) == transaction
        || registry()?.members().is_empty()
    {
        return Ok(());
    }
    warn(
        "a large object exists only on the node that creates it".into(),
        "On other nodes its OID finds nothing, or a different large object.",
        "Store the data in a bytea column, or use all large objects through one node.",
    );
    Ok(())
}

/// The names of the ordinary tables that a statement is about to create. Left out are partitions,
/// whose parent has had the warning, and tables that are declared `WITH (is_local)`.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn new_ordinary_tables(statement: *mut pg_sys::Node) -> Result<Vec<String>, Report> {
    let mut names = Vec::new();
    // SAFETY: the casts follow the tags; the elements of CREATE SCHEMA are statements.
    unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_CreateSchemaStmt => {
                for element in elements((*statement.cast::<pg_sys::CreateSchemaStmt>()).schemaElts)
                {
                    names.extend(new_ordinary_tables(element)?);
                }
            }
            pg_sys::NodeTag::T_CreateStmt => {
                let create = &*statement.cast::<pg_sys::CreateStmt>();
                let asked = read_options(create.options)?;
                let says_where =
                    asked.is_local || asked.is_replicated || asked.distribution.is_some();
                let exists = create.if_not_exists && relation_of(create.relation).is_some();
                if !says_where && !exists && create.partbound.is_null() {
                    names.push(text((*create.relation).relname));
                }
            }
            _ => {}
        }
    }
    Ok(names)
}

/// Called when the tables of [`new_ordinary_tables`] have been created on all nodes.
pub fn after_ordinary_tables(names: &[String]) {
    for name in names.iter().filter(|_| settings::broadcast_ddl()) {
        warn(
            format!("table \"{name}\" is a separate table on each node"),
            "Rows that are written through one node are not seen through the others, and keys are unique on each node only.",
            "For one table, use WITH (distributed_by = ...) or WITH (replicated). WITH (is_local) creates separate tables without this warning.",
        );
    }
}

fn warn(message: String, detail: &str, hint: &str) {
    let warning =
        ErrorReport::new(PgSqlErrorCode::ERRCODE_WARNING, message, pgrx::function_name!());
    warning.set_detail(detail).set_hint(hint).report(PgLogLevel::WARNING);
}
