//! What `ALTER TABLE` may do to a replicated table.

use std::ptr::null_mut;

use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::rows::Required;
use pg::strings::text_of;
use pg::{Report, functions, query, syscache};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, ReplicatedTable, definition_of_replicated, registry};
use crate::ddl::alter_table::add_serial::is_serial;
use crate::ddl::alter_table::computed_values::Values;
use crate::ddl::foreign_keys::checks::{check_referenced, refused_for_replicated};
use crate::ddl::tablespace::is_on_every_node;
use crate::tables::replicated::registration::TRIGGER_PREFIX;
use crate::tables::replicated::{Key, before_change, with_rows};
use crate::tables::row_log;

/// Refuses what would make copies differ. Returns whether each node may come to
/// other values for the rows that are there: then they are to be sent again.
///
/// # Safety
/// `statement` is a valid AlterTableStmt about a replicated table.
#[allow(unsafe_code)]
pub unsafe fn check_alter(
    statement: *mut pg_sys::AlterTableStmt,
    values: &Values,
) -> Result<bool, Report> {
    use pg_sys::AlterTableType as Alter;
    let mut may_differ = values.may_differ();
    // SAFETY: `cmds` holds AlterTableCmd nodes, and the grammar gives each the `def` that its subtype calls for.
    unsafe {
        for command in cells::<pg_sys::AlterTableCmd>((*statement).cmds) {
            match (*command).subtype {
                Alter::AT_SetUnLogged => {
                    return Err(refused_for_replicated("make a replicated table unlogged")
                        .detail("A crash would empty the copy on one node only."));
                }
                Alter::AT_SetTableSpace => {
                    let name = text_of((*command).name);
                    if name != "pg_default" && !is_on_every_node(&name)? {
                        return Err(refused_for_replicated(
                            "set the tablespace of a replicated table",
                        )
                        .detail(format!("Tablespace \"{name}\" belongs to this server alone."))
                        .hint("CREATE TABLESPACE … WITH (global) makes one on every node."));
                    }
                }
                Alter::AT_AddInherit | Alter::AT_DropInherit | Alter::AT_AddOf => {
                    return Err(refused_for_replicated(
                        "change the inheritance of a replicated table",
                    )
                    .detail("The parent table or type may differ between the nodes."));
                }
                Alter::AT_AttachPartition
                    if (*statement).objtype == pg_sys::ObjectType::OBJECT_TABLE =>
                {
                    let partition = (*(*command).def.cast::<pg_sys::PartitionCmd>()).name;
                    relation_of(partition).map_or(Ok(()), before_attaching)?;
                }
                Alter::AT_DetachPartition
                    if (*(*command).def.cast::<pg_sys::PartitionCmd>()).concurrent =>
                {
                    return Err(refused_for_replicated(
                        "detach a partition of a replicated table concurrently",
                    )
                    .hint("Leave out CONCURRENTLY."));
                }
                Alter::AT_AddColumn if is_serial((*command).def.cast()) => {
                    return Err(refused_for_replicated("add a serial column to a replicated table")
                        .detail("Each node would number its rows by itself.")
                        .hint("Add the column without default, fill it by UPDATE, then ALTER COLUMN … ADD GENERATED."));
                }
                Alter::AT_EnableTrig
                | Alter::AT_EnableAlwaysTrig
                | Alter::AT_EnableReplicaTrig
                | Alter::AT_DisableTrig
                    if text_of((*command).name).starts_with(TRIGGER_PREFIX) =>
                {
                    return Err(keeps_copies_equal());
                }
                Alter::AT_AddColumn => {
                    let column: *mut pg_sys::ColumnDef = (*command).def.cast();
                    may_differ |= cells::<pg_sys::Constraint>((*column).constraints)
                        .any(|constraint| is_computed((*constraint).raw_expr))
                        || takes_computed_default_of_type(column);
                }
                Alter::AT_AlterColumnType => {
                    let column: *mut pg_sys::ColumnDef = (*command).def.cast();
                    may_differ |= is_computed((*column).raw_default);
                }
                _ => {}
            }
        }
    }
    // SAFETY: `statement` is a valid AlterTableStmt, which names a relation.
    let rel = unsafe { relation_of((*statement).relation) };
    if may_differ
        && let Some(rel) = rel
        && registry()?.logged_of(rel).is_some()
    {
        return Err(refused_for_replicated("compute values for the rows of a table with a log")
            .detail("Each node would come to values of its own.")
            .hint("Add the column without default, fill it by UPDATE, then set the default."));
    }
    Ok(may_differ)
}

fn before_attaching(partition: pg_sys::Oid) -> Result<(), Report> {
    let cannot = refused_for_replicated(&format!(
        "attach {} to a replicated table",
        printed_name(partition)
    ));
    if registry()?.triggered_of(partition).is_none() {
        return Err(cannot
            .detail("A partition has to be a replicated table without a log, too.")
            .hint("An ordinary table becomes one with shardman.replicate_table()."));
    }
    if is_referenced(partition)? {
        return Err(cannot.detail("A foreign key references it."));
    }
    before_change(partition)
}

/// Whether an expression is more than a constant: `random()` gives each node
/// another value.
#[allow(unsafe_code)]
unsafe fn is_computed(expression: *mut pg_sys::Node) -> bool {
    // SAFETY: null or a valid node of the grammar's.
    unsafe {
        !expression.is_null()
            && match (*expression).type_ {
                pg_sys::NodeTag::T_A_Const => false,
                pg_sys::NodeTag::T_TypeCast => {
                    is_computed((*expression.cast::<pg_sys::TypeCast>()).arg)
                }
                _ => true,
            }
    }
}

/// Whether a new column has no default, and its type has one that is not immutable.
///
/// SAFETY: `column` is valid, as the grammar makes it.
#[allow(unsafe_code)]
unsafe fn takes_computed_default_of_type(column: *mut pg_sys::ColumnDef) -> bool {
    // SAFETY: `column` is a valid ColumnDef with a type name, and only a type that exists is looked up further.
    unsafe {
        let has_own = cells::<pg_sys::Constraint>((*column).constraints)
            .any(|constraint| (*constraint).contype == pg_sys::ConstrType::CONSTR_DEFAULT);
        let kind = pg_sys::LookupTypeNameOid(null_mut(), (*column).typeName, true);
        !has_own
            && kind != pg_sys::InvalidOid
            && pg_sys::contain_mutable_functions(functions::spell_out_defaults(
                pg_sys::get_typdefault(kind),
            ))
    }
}

/// Refuses values that differ between nodes in the primary key that a statement has left. Rows are
/// sent again by their keys, so these have to come out equal.
pub fn check_key_values(rel: pg_sys::Oid, values: &Values) -> Result<(), Report> {
    if !values.may_differ() {
        return Ok(());
    }
    for rel in with_rows(rel)? {
        let key = Key::of_table(rel);
        for &number in key.columns.iter().filter(|_| key.index.is_some()) {
            let column = syscache::column_name(rel, number);
            if let Some(values) = values.of_each_node.iter().find(|it| it.column == column) {
                return Err(values.refusal());
            }
            if values.drawn.contains(&column) {
                return Err(refused_for_replicated(
                    "compute the primary key of a replicated table with a volatile function",
                )
                .detail("Each node would come to keys of its own.")
                .hint("Add a column with that default, then make it the primary key in another statement."));
            }
        }
    }
    Ok(())
}

/// Checks that the table which a statement has left can be created on the other nodes.
pub fn check_result(table: ReplicatedTable) -> Result<(), Report> {
    check_if_referenced(table.rel)?;
    let keys = definition_of_replicated(table)?.foreign_keys;
    let _acting = ActingAs::owner_of_the_catalogs();
    let references = query::get_one::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(confrelid) FROM pg_constraint
         WHERE conrelid = $1 AND contype = 'f' AND conparentid = 0",
        &[table.rel.into()],
    )?;
    let registry = registry()?;
    let references = references.unwrap_or_default();
    references.iter().try_for_each(|rel| check_referenced(*rel))?;
    if table.log.is_some() {
        return row_log::check_table(table.rel);
    }
    match references.iter().find(|rel| registry.triggered_of(**rel).is_none()) {
        None if references.len() == keys.len() => Ok(()),
        other => {
            let other = other.map(|rel| printed_name(*rel)).unwrap_or_default();
            Err(refused_for_replicated(
                "reference a table that is not replicated from a replicated table",
            )
            .detail(format!("Table {other} does not have all its rows on every node."))
            .hint("Create the other table WITH (replicated)."))
        }
    }
}

/// Checks that a replicated table may be referenced, if a foreign key on this node does so.
pub fn check_if_referenced(rel: pg_sys::Oid) -> Result<(), Report> {
    let is_concerned = registry()?.replicated_of(rel).is_some() && is_referenced(rel)?;
    if is_concerned { check_referenced(rel) } else { Ok(()) }
}

/// Whether a foreign key on this node references the table.
pub fn is_referenced(rel: pg_sys::Oid) -> Result<bool, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let found = query::get_one::<bool>(
        "SELECT EXISTS (SELECT FROM pg_constraint WHERE confrelid = $1 AND contype = 'f')",
        &[rel.into()],
    )?;
    found.required("the check for foreign keys")
}

fn keeps_copies_equal() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        "cannot switch the triggers that keep copies of a replicated table equal",
    )
    .hint("Enable or disable your own triggers by name.")
}
