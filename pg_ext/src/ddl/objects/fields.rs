//! Checks a row type that gains or loses a field.
//!
//! The statement need not name the type: a change also comes by inheritance, through a typed table, or by
//! DROP … CASCADE. So the check runs for each column that PostgreSQL adds or drops.
#![deny(unsafe_code)]

use pg::relation::{is_temporary_relation, printed_name};
use pg::{Report, rows, session};
use pgrx::prelude::*;

use super::stored_values::TypeChange;
use crate::catalog::objects::with_portable_printing;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{ActingAs, catalog, queries, registry};
use crate::ddl::common::drop_permit::is_permitted;
use crate::ddl::drop::cascade::{is_prepared_for, leaves_nodes_out};
use crate::node::identity::my_identity_if_any;
use crate::schema_change::is_replaying;
use crate::tables::unique;

/// Refuses to add or drop a column of a table, view or composite type if values that managed tables store
/// would end up in the wrong partition, or mean different things on different nodes.
pub fn check_field_change(rel: pg_sys::Oid) -> Result<(), Report> {
    let is_users = !OwnWork::is_going_on() && !ActingAs::is_anyone() && !is_replaying();
    if !is_users
        || is_leaf_schema(rel)
        || is_temporary_relation(rel)
        || is_in_script()
        || registry()?.members().is_empty()
        || my_identity_if_any()?.is_none()
    {
        return Ok(());
    }
    let change = TypeChange::of_fields(rel)?;
    let code = PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED;
    if let Some(table) = distributed_by(&change.containing)?.map(printed_name) {
        return Err(Report::not_supported(format!(
            "cannot change the fields of a type by which table {table} is distributed"
        ))
        .detail("Its rows would belong to other partitions.")
        .hint("Distribute the table by another column first."));
    }
    for (table, _) in &change.tables {
        if unique::computes_key_from(*table, &change.containing)? {
            return Err(Report::new(code, change.refusal(*table))
                .detail("A unique index without the distribution columns has an expression or condition, and uses the type.")
                .hint("Drop the index, and create it again afterwards."));
        }
    }
    let Some((table, _)) = change.tables.first() else { return Ok(()) };
    if leaves_nodes_out()? {
        return Err(Report::new(code, change.refusal(*table))
            .detail("The type must have the same fields on every node, and the statement runs on this one.")
            .hint("Set shardman.broadcast_ddl to on: then the statement runs on every node."));
    }
    if !is_prepared_for(change.id)
        && let Some(table) = change.table_to_prepare()?
    {
        return Err(Report::new(code, change.refusal(table))
            .detail("Replicas or a log may have yet to apply rows with the old fields.")
            .hint("Add or drop the field by a statement that names this type, table or view."));
    }
    Ok(())
}

/// Whether an extension's script or pg_upgrade runs. Each node runs those by itself.
fn is_in_script() -> bool {
    session::is_creating_extension() || session::is_major_upgrade()
}

/// A sharded table whose distribution key has, or is computed from, a value of one of these types.
fn distributed_by(types: &[pg_sys::Oid]) -> Result<Option<pg_sys::Oid>, Report> {
    let (source, query) = (catalog(c"sharded_table")?, include_str!("partitioned_by.sql"));
    let found =
        with_portable_printing(|| queries::read_latest(source, query, &[types.to_vec().into()]))?;
    let found = rows::parse_all::<pg_sys::Oid>(&found)?;
    let is_kept = |rel: &pg_sys::Oid| found.contains(rel) && !is_permitted(*rel);
    Ok(registry()?.tables().iter().map(|table| table.rel).find(is_kept))
}
