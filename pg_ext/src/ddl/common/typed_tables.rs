//! Sharded and replicated tables that were created `OF` a composite type.
#![deny(unsafe_code)]

use pg::Report;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pgrx::prelude::*;

use crate::catalog::{queries, registry};
use crate::schema_change::is_replaying;

/// Refuses `ALTER TYPE … CASCADE` that would change the columns of such a table. Only ALTER TABLE keeps its
/// copies, replicas and keys between nodes in step.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn refuse_cascade(statement: *mut pg_sys::Node) -> Result<(), Report> {
    use pg_sys::DropBehavior::DROP_CASCADE;
    // SAFETY: each arm casts to the struct that the tag names, and `cmds` are AlterTableCmds.
    let changed = unsafe {
        match (*statement).type_ {
            pg_sys::NodeTag::T_AlterTableStmt => {
                let alter = &*statement.cast::<pg_sys::AlterTableStmt>();
                let mut commands = cells::<pg_sys::AlterTableCmd>(alter.cmds);
                commands
                    .any(|it| (*it).behavior == DROP_CASCADE)
                    .then(|| relation_of(alter.relation))
            }
            pg_sys::NodeTag::T_RenameStmt => {
                let rename = &*statement.cast::<pg_sys::RenameStmt>();
                (rename.behavior == DROP_CASCADE).then(|| relation_of(rename.relation))
            }
            _ => None,
        }
    };
    let Some(changed) = changed.flatten().filter(|_| !is_replaying()) else { return Ok(()) };
    let managed = registry()?.relations();
    if managed.is_empty() {
        return Ok(());
    }
    let typed = queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT c.oid FROM pg_class AS c JOIN pg_type AS t ON t.oid = c.reloftype
         WHERE t.typrelid = $1 AND c.oid = ANY ($2)",
        &[changed.into(), managed.into()],
    )?;
    let Some(table) = typed.map(printed_name) else { return Ok(()) };
    Err(Report::not_supported(format!(
        "cannot change the columns of table {table} through its type"
    ))
    .detail("The table is sharded or replicated.")
    .hint(format!(
        "Run ALTER TABLE {table} NOT OF, and then alter the table and the type separately."
    )))
}
