//! ALTER COLUMN TYPE of a column of a foreign key.
//!
//! PostgreSQL would rebuild the parent's constraint with all that goes with it on a partitioned table. So the foreign
//! key is dropped before the statement and added again afterwards.

use cluster::TableId;
use cluster::ddl::NodeCommand;
use cluster::sharding::ForeignKeyDefinition;
use pg::lists::cells;
use pg::strings::text_of;
use pg::{Report, query};
use pgrx::prelude::*;

use super::add::drop_named;
use crate::catalog::{ActingAs, definition_of, registry};
use crate::schema_change::send;

/// Drops, on every node, the foreign keys over columns whose type the statement
/// changes. Returns them by referencing table, to be added again afterwards.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about the sharded table `rel`.
#[allow(unsafe_code)]
pub unsafe fn drop_around_type_change(
    statement: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
) -> Result<Vec<(TableId, Vec<ForeignKeyDefinition>)>, Report> {
    use pg_sys::AlterTableType::{AT_AlterColumnType, AT_DropColumn, AT_DropConstraint};
    // SAFETY: the grammar makes a list of commands, which lives as long as the statement runs.
    let commands: Vec<_> =
        unsafe { cells::<pg_sys::AlterTableCmd>((*statement).cmds).map(|it| &*it).collect() };
    let of_kind = |kind| commands.iter().filter(move |it| it.subtype == kind);
    // SAFETY: commands of these three kinds have a name.
    let named = |kind| of_kind(kind).map(|it| unsafe { text_of(it.name) }).collect::<Vec<_>>();
    let columns = named(AT_AlterColumnType);
    if columns.is_empty() {
        return Ok(Vec::new());
    }
    // What the statement itself drops must not come back.
    let mut going = over_columns(rel, &named(AT_DropColumn))?;
    going.push((rel, named(AT_DropConstraint)));
    let cascades =
        of_kind(AT_DropConstraint).any(|it| it.behavior == pg_sys::DropBehavior::DROP_CASCADE);
    let mut dropped: Vec<(TableId, Vec<ForeignKeyDefinition>)> = Vec::new();
    let registry = registry()?;
    for (referencing, names) in over_columns(rel, &columns)? {
        let Some(table) = registry.table_of(referencing) else { continue };
        let may_go = |name: &&String| {
            cascades || going.iter().any(|(of, names)| *of == referencing && names.contains(name))
        };
        if let Some(name) = names.iter().find(may_go) {
            return Err(Report::not_supported(format!("cannot change the type of a column of foreign key \"{name}\" in a statement that may drop the key"),
            )
            .hint("Use one ALTER TABLE for what is dropped and another for the type, in the same transaction."));
        }
        let keys = definition_of(table)?.foreign_keys;
        let keys: Vec<_> = keys.into_iter().filter(|key| names.contains(&key.name)).collect();
        drop_named(table.table_id, &names)?;
        send::send_to_all(&NodeCommand::DropForeignKeys { table: table.table_id, names })?;
        dropped.push((table.table_id, keys));
    }
    Ok(dropped)
}

/// The foreign keys from or to some columns of a table, by referencing table.
fn over_columns(
    rel: pg_sys::Oid,
    columns: &[String],
) -> Result<Vec<(pg_sys::Oid, Vec<String>)>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    query::select(
        "WITH changed AS (
                 SELECT array_agg(attnum) AS numbers FROM pg_attribute
                 WHERE attrelid = $1 AND attname::text = ANY ($2))
             SELECT k.conrelid, array_agg(k.conname::text)
             FROM pg_constraint AS k, changed
             WHERE k.contype = 'f'
               AND ((k.conrelid = $1 AND k.conkey && changed.numbers)
                    OR (k.confrelid = $1 AND k.confkey && changed.numbers))
             GROUP BY k.conrelid",
        &[rel.into(), columns.to_vec().into()],
    )
}
