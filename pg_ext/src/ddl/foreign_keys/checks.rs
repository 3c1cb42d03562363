//! Checks which foreign keys from and to managed tables are allowed.

use pg::lists::cells;
use pg::relation::{printed_name, relation_of};
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::clauses::referenced_name;
use crate::catalog::relation::is_leaf_schema;
use crate::catalog::{queries, registry};
use crate::ddl::common::partition_guard::direct_change_error;
use crate::tables::replicated::{Key, root_of};
use crate::tables::row_log;

/// Refuses a reference to a table that is neither replicated nor sharded.
///
/// # Safety
/// `constraint` is a valid foreign-key Constraint.
#[allow(unsafe_code)]
pub unsafe fn check_reference(
    constraint: *mut pg_sys::Constraint,
    rel: pg_sys::Oid,
    referenced: pg_sys::Oid,
) -> Result<(), Report> {
    let registry = registry()?;
    // SAFETY: `constraint` is a valid Constraint.
    let (name, own_name) = unsafe { (referenced_name(constraint), syscache::relation_name(rel)) };
    if registry.table_of(rel).is_none() {
        return Ok(());
    }
    // A replicated table has every row on every node.
    if registry.triggered_of(referenced).is_some() {
        return check_referenced(referenced);
    }
    if registry.logged_of(referenced).is_some() {
        return Err(Report::not_supported(format!(
            "cannot reference table \"{name}\", which has a log, from sharded table \"{own_name}\""
        ))
        .detail("The log decides that a row goes without looking at sharded tables.")
        .hint(format!("Create \"{name}\" WITH (replicated) alone.")));
    }
    if registry.table_of(referenced).is_none() {
        return Err(Report::not_supported(format!(
            "cannot reference table \"{name}\" from sharded table \"{own_name}\""
        ))
        .detail(format!("Table \"{name}\" is not sharded: its rows are on this node only, those of \"{own_name}\" on every node."))
        .hint(format!("Create \"{name}\" WITH (replicated), or WITH (distributed_by = …). With num_parts = 1 its rows stay together on one node.")));
    }
    Ok(())
}

/// Refuses a foreign key of a table that is not sharded to one that is, or to a replicated one with partitions.
///
/// # Safety
/// `statement` is a valid utility statement, of a table that is not sharded.
#[allow(unsafe_code)]
pub unsafe fn refuse_reference_from_outside(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: `statement` is a valid utility statement.
    for (constraint, referenced) in unsafe { references_in(statement) } {
        if is_leaf_schema(referenced) {
            return Err(direct_change_error(referenced));
        }
        if registry()?.table_of(referenced).is_none() {
            root_of(referenced).map_or(Ok(()), |_| check_referenced(referenced))?;
            continue;
        }
        // SAFETY: a valid foreign-key Constraint.
        let name = unsafe { referenced_name(constraint) };
        return Err(Report::not_supported(format!("cannot reference sharded table \"{name}\" from a table that is not sharded"),
        )
        .detail("The referenced rows are on many nodes, and a node can check its own only.")
        .hint(format!("Create the table WITH (distributed_by = …, colocate_with = '{name}'). With num_parts = 1 instead its rows stay together on one node.")));
    }
    Ok(())
}

/// Refuses what [`refuse_reference_from_outside`] does, and a key from an ordinary table to one with a log.
///
/// # Safety
/// `statement` is a valid utility statement, of a table that is neither sharded nor replicated.
#[allow(unsafe_code)]
pub unsafe fn refuse_reference_from_ordinary(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: `statement` is a valid utility statement.
    for (_, referenced) in unsafe { references_in(statement) } {
        if registry()?.logged_of(referenced).is_some() {
            let name = printed_name(referenced);
            return Err(Report::not_supported(format!(
                "cannot reference table {name}, which has a log, from an ordinary table"
            ))
            .detail("Other nodes would delete referenced rows without checking this node's table.")
            .hint("Create both tables with the same log."));
        }
        check_referenced(referenced)?;
    }
    // SAFETY: `statement` is a valid utility statement.
    unsafe { refuse_reference_from_outside(statement) }
}

/// Fences the tables with a log that the statement references, so that later deletions from them know of the new
/// foreign key. Must be called before anything is locked.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn fence_referenced(statement: *mut pg_sys::Node) -> Result<(), Report> {
    // SAFETY: `statement` is a valid utility statement.
    let mut references = unsafe { references_in(statement) }.into_iter();
    references.try_for_each(|(_, referenced)| row_log::before_addition(referenced))
}

/// The foreign keys that CREATE TABLE or ALTER TABLE makes, and the tables that
/// they refer to, as far as those exist.
///
/// SAFETY: a valid utility statement.
#[allow(unsafe_code)]
unsafe fn references_in(
    statement: *mut pg_sys::Node,
) -> Vec<(*mut pg_sys::Constraint, pg_sys::Oid)> {
    use pg_sys::NodeTag;
    let mut constraints: Vec<*mut pg_sys::Constraint> = Vec::new();
    // SAFETY: `statement` is a valid utility statement; casts follow the tags, lists are the grammar's.
    unsafe {
        let definitions: Vec<*mut pg_sys::Node> = match (*statement).type_ {
            NodeTag::T_CreateStmt => {
                cells((*statement.cast::<pg_sys::CreateStmt>()).tableElts).collect()
            }
            NodeTag::T_AlterTableStmt => {
                let alter: *mut pg_sys::AlterTableStmt = statement.cast();
                if relation_of((*alter).relation).is_none() {
                    return Vec::new();
                }
                cells::<pg_sys::AlterTableCmd>((*alter).cmds).map(|it| (*it).def).collect()
            }
            _ => Vec::new(),
        };
        for definition in definitions.into_iter().filter(|it| !it.is_null()) {
            match (*definition).type_ {
                NodeTag::T_Constraint => constraints.push(definition.cast()),
                NodeTag::T_ColumnDef => constraints.extend(cells::<pg_sys::Constraint>(
                    (*definition.cast::<pg_sys::ColumnDef>()).constraints,
                )),
                _ => {}
            }
        }
        constraints.retain(|it| (**it).contype == pg_sys::ConstrType::CONSTR_FOREIGN);
        let referenced = |it: *mut pg_sys::Constraint| Some((it, relation_of((*it).pktable)?));
        constraints.into_iter().filter_map(referenced).collect()
    }
}

/// The sharded tables that reference one of `rels`, directly or by way of
/// other sharded or replicated ones, without `rels` themselves.
pub fn referencing_tables(rels: &[pg_sys::Oid]) -> Result<Vec<pg_sys::Oid>, Report> {
    let found = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "WITH RECURSIVE reached(rel) AS (
             SELECT unnest($1)
             UNION
             SELECT k.conrelid FROM reached
                  JOIN pg_constraint AS k ON k.confrelid = reached.rel AND k.contype = 'f'
                  JOIN (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
                       ON t.rel = k.conrelid)
         SELECT array_agg(rel ORDER BY rel) FROM reached
         WHERE rel <> ALL ($1) AND rel = ANY (SELECT rel FROM shardman.sharded_table)",
        &[rels.to_vec().into()],
    )?;
    Ok(found.unwrap_or_default())
}

/// Refuses foreign keys to a replicated table without a primary key: where rows are found by content, a deletion cannot
/// be distinguished from an update.
pub fn check_referenced(rel: pg_sys::Oid) -> Result<(), Report> {
    if registry()?.replicated_of(rel).is_none() {
        return Ok(());
    }
    let table = printed_name(rel);
    if root_of(rel).is_some() {
        return Err(refused_for_replicated(&format!(
            "reference replicated table {table}, which has partitions or is one"
        ))
        .detail("Other nodes delete and insert a row that goes to another partition."));
    }
    if Key::of_table(rel).index.is_some() {
        return Ok(());
    }
    Err(refused_for_replicated(&format!("reference replicated table {table}, which has no primary key"))
        .detail("Rows are found on other nodes by the primary key, or by all their values if there is none.")
        .hint("Declare a PRIMARY KEY that is not DEFERRABLE."))
}

/// The error for an operation that replicated tables do not support.
pub fn refused_for_replicated(what: &str) -> Report {
    Report::not_supported(format!("cannot {what}"))
}
