//! What `ALTER TABLE` may do to a sharded table.

pub mod add_serial;
pub mod all_triggers;
pub mod computed_values;
pub mod key_type;
mod node_dependence;
mod qualified_columns;
pub mod storage;

use cluster::ddl::ForeignLeaves;
use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::strings::text_of;
use pg::{Report, compat};
use pgrx::prelude::*;

use super::common::unique_keys::check_unique_key;
use crate::catalog::distribution_key::key_columns;
use crate::catalog::registry;
use crate::ddl::common::parse_tree::strings_of;
use crate::settings;

/// Checks an ALTER TABLE (or ALTER INDEX) of a sharded table, and returns how to treat its remote partitions.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about the sharded table `rel`.
#[allow(unsafe_code)]
pub unsafe fn check(
    statement: *mut pg_sys::AlterTableStmt,
    rel: pg_sys::Oid,
) -> Result<ForeignLeaves, Report> {
    use pg_sys::AlterTableType as Alter;
    let registry = registry()?;
    let Some(table) = registry.table_of(rel) else { return Ok(ForeignLeaves::Reach) };
    let keys = &key_columns(table)?;
    let mut foreign_leaves = ForeignLeaves::Reach;
    // SAFETY: `cmds` is a list of AlterTableCmd, and each cast of `def` follows the command's subtype.
    unsafe {
        key_type::check(&*statement)?;
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            let definition = (*command).def;
            match (*command).subtype {
                Alter::AT_AttachPartition
                | Alter::AT_DetachPartition
                | Alter::AT_DetachPartitionFinalize => {
                    return Err(refused("attach or detach partitions of a sharded table")
                        .detail("A sharded table has all its partitions from the start."));
                }
                Alter::AT_SetUnLogged => {
                    return Err(refused("make a sharded table unlogged")
                        .detail("Partitions move between nodes by way of the WAL."));
                }
                Alter::AT_AddInherit | Alter::AT_DropInherit | Alter::AT_AddOf => {
                    return Err(refused("change the inheritance of a sharded table")
                        .detail("The parent table or type may differ between the nodes."));
                }
                Alter::AT_SetRelOptions | Alter::AT_ResetRelOptions
                    if (*statement).objtype == pg_sys::ObjectType::OBJECT_TABLE =>
                {
                    return Err(refused(
                        "change storage parameters of a sharded table together with other things",
                    )
                    .hint("Give SET or RESET a statement of its own."));
                }
                Alter::AT_AddConstraint => {
                    let constraint: *mut pg_sys::Constraint = definition.cast();
                    // PostgreSQL refuses unique indexes over remote partitions.
                    if is_key(constraint, None, keys)? {
                        foreign_leaves = ForeignLeaves::Remake;
                    }
                }
                Alter::AT_AddColumn => {
                    let column: *mut pg_sys::ColumnDef = definition.cast();
                    for constraint in cells::<pg_sys::Constraint>((*column).constraints) {
                        if is_key(constraint, Some(text_of((*column).colname)), keys)? {
                            foreign_leaves = ForeignLeaves::Remake;
                        }
                    }
                }
                // PostgreSQL refuses USING for remote partitions, and rebuilds unique indexes.
                Alter::AT_AlterColumnType => foreign_leaves = ForeignLeaves::Remake,
                // Partitions and replicas then get the method, too.
                Alter::AT_SetCompression => foreign_leaves = ForeignLeaves::Remake,
                _ => {}
            }
            if let Some(constraint) = compat::changes_enforcement(command) {
                return Err(refused("change whether a constraint of a sharded table is enforced")
                    .detail(format!(
                        "The partitions have constraints of their own for \"{constraint}\"."
                    ))
                    .hint("Drop the constraint and add it again."));
            }
        }
    }
    Ok(foreign_leaves)
}

/// Refuses a managed table as a partition, or as a parent, of one that is not: its rows are
/// on many nodes, and what one table asks of the other would be known on this one only.
///
/// # Safety
/// `statement` is a valid AlterTableStmt.
#[allow(unsafe_code)]
pub unsafe fn refuse_managed_partition(
    statement: *mut pg_sys::AlterTableStmt,
) -> Result<(), Report> {
    use pg_sys::AlterTableType as Alter;
    // SAFETY: `statement` is a valid AlterTableStmt; these commands name a table.
    unsafe {
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            let (range, what) = match (*command).subtype {
                Alter::AT_AttachPartition => {
                    let parent = relation_of((*statement).relation).unwrap_or_default();
                    if settings::sync_schema() && registry()?.replicated_of(parent).is_some() {
                        continue;
                    }
                    let partition: *mut pg_sys::PartitionCmd = (*command).def.cast();
                    ((*partition).name, "attach a sharded or replicated table as a partition")
                }
                Alter::AT_AddInherit => {
                    ((*command).def.cast(), "inherit from a sharded or replicated table")
                }
                _ => continue,
            };
            let Some(rel) = relation_of(range) else { continue };
            if registry()?.managed_id(rel).is_some() {
                return Err(refused(what).detail(format!(
                    "Table {} is the same on every node, and the other one is not.",
                    printed_name(rel)
                )));
            }
        }
    }
    Ok(())
}

/// Whether a constraint is a key; refuses what cannot be enforced.
#[allow(unsafe_code)]
unsafe fn is_key(
    constraint: *mut pg_sys::Constraint,
    column: Option<String>,
    distribution: &[String],
) -> Result<bool, Report> {
    use pg_sys::ConstrType::*;
    // SAFETY: `constraint` is a valid Constraint.
    unsafe {
        match (*constraint).contype {
            CONSTR_PRIMARY | CONSTR_UNIQUE => {
                let keys: Vec<_> =
                    column.into_iter().chain(strings_of((*constraint).keys)).collect();
                check_unique_key(constraint, &keys, distribution)?;
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}

fn refused(what: &str) -> Report {
    Report::not_supported(format!("cannot {what}"))
}
