//! Locks the referenced side of foreign keys that are about to be dropped.
//!
//! The drop removes the key's triggers from the partitions of that table. Unless its parent is locked first, that
//! deadlocks with statements which have locked the parent and some of the partitions.

use cluster::ddl::TableLock;
use pg::lists::cells;
use pg::relation::owner_of;
use pg::strings::text_of;
use pg::{Report, compat};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, queries};
use crate::schema_change::table_locks::lock_on_all_nodes;

/// Locks the sharded tables that `rel` references, before it is dropped.
pub fn lock_for_drop(rel: pg_sys::Oid) -> Result<(), Report> {
    lock_referenced(rel, None, Vec::new())
}

/// Locks the sharded tables that `rel` references by keys which the statement drops, or whose columns it drops or changes.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about `rel`.
#[allow(unsafe_code)]
pub unsafe fn lock_for_alter(
    statement: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
) -> Result<(), Report> {
    use pg_sys::AlterTableType::{AT_AlterColumnType, AT_DropColumn, AT_DropConstraint};
    // SAFETY: the grammar makes a list of commands, and those of these three kinds have a name.
    let named = |kinds: &[pg_sys::AlterTableType::Type]| unsafe {
        let commands = cells::<pg_sys::AlterTableCmd>((*statement).cmds);
        let commands = commands.filter(|it| kinds.contains(&(**it).subtype));
        commands.map(|it| text_of((*it).name)).collect::<Vec<_>>()
    };
    let (keys, columns) =
        (named(&[AT_DropConstraint]), named(&[AT_DropColumn, AT_AlterColumnType]));
    if keys.is_empty() && columns.is_empty() {
        return Ok(());
    }
    lock_referenced(rel, Some(keys), columns)
}

/// `keys` are the names of the keys that count besides those over `columns`; `None` for all.
fn lock_referenced(
    rel: pg_sys::Oid,
    keys: Option<Vec<String>>,
    columns: Vec<String>,
) -> Result<(), Report> {
    // PostgreSQL will refuse the statement, which must not block others meanwhile.
    if !compat::owns_relation(rel) {
        return Ok(());
    }
    let referenced = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(DISTINCT k.confrelid) FROM pg_constraint AS k
         WHERE k.contype = 'f' AND k.conrelid = $1 AND k.confrelid <> $1
           AND k.confrelid = ANY (SELECT rel FROM shardman.sharded_table)
           AND ($2 IS NULL OR k.conname::text = ANY ($2)
                OR EXISTS (SELECT FROM pg_attribute
                           WHERE attrelid = $1 AND attnum = ANY (k.conkey) AND attname::text = ANY ($3)))",
        &[rel.into(), keys.into(), columns.into()],
    )?;
    referenced.into_iter().flatten().try_for_each(|table| {
        // Only a table's owner may lock it, and the key may belong to another role.
        let _acting = ActingAs::client(owner_of(table));
        lock_on_all_nodes(table, TableLock::AccessExclusive)
    })
}
