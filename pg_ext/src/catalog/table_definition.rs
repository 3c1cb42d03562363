//! Reading a table's definition out of the catalogues.

use cluster::row_log::TableLog;
use cluster::sharding::{
    ColumnDefinition, ConstraintDefinition, ForeignKeyDefinition, LeafName, SequenceDefinition,
    TableDefinition,
};
use cluster::{NodeId, TableId};
use pg::Report;
use pgrx::prelude::*;
use serde::Deserialize;

use super::grantors::grantors_of_relations;
use super::printable::check_printable_table;
use super::registry::{ReplicatedTable, ShardedTable, registry};
use super::sequences::owned_sequences;
use super::{queries, ranges};

/// What `shardman.describe_table` returns.
#[derive(Deserialize)]
struct Described {
    schema: String,
    name: String,
    /// Partition 0's leaf, once there are leaves.
    leaf: Option<String>,
    /// `None` for a table without columns.
    columns: Option<Vec<ColumnDefinition>>,
    constraints: Vec<ConstraintDefinition>,
    indexes: Vec<String>,
    /// The table's sequences. Those of an unfinished statement may not be managed yet.
    sequences: Vec<serde_json::Value>,
    /// Columns whose default draws from a sequence of one node alone.
    local_sequence_columns: Vec<String>,
    foreign_keys: Vec<ForeignKeyDefinition>,
    column_settings: Vec<String>,
    storage: Vec<String>,
    tablespace: Option<String>,
    partition_key: Option<String>,
    attaching: Option<String>,
    attachments: Vec<String>,
}

/// The parent `rel` and what is known about its distribution, as one value.
/// Refuses what cannot be made again elsewhere yet.
pub fn read_definition(
    rel: pg_sys::Oid,
    table_id: TableId,
    group_id: TableId,
    distribution_columns: Vec<String>,
    placement: Vec<NodeId>,
    leaf_options: Vec<String>,
) -> Result<TableDefinition, Report> {
    let described = describe(rel)?;
    refuse_sequences(&described)?;
    check_printable_table(rel)?;
    let Some(columns) = described.columns else {
        return Err(Report::not_supported(format!(
            "cannot replicate table \"{}\" because it has no columns",
            described.name
        ))
        .hint("Give the table a column."));
    };
    let grantors = grantors_of_relations(&[vec![rel], owned_sequences(rel)?].concat())?;
    let leaf = described.leaf.as_deref().and_then(LeafName::parse);
    let leaf_name = leaf.map(|leaf| leaf.table_name().to_owned());
    Ok(TableDefinition {
        table_id,
        log: None,
        schema: described.schema,
        leaf_name: leaf_name.unwrap_or_else(|| described.name.clone()),
        name: described.name,
        columns,
        sequences: managed_among(described.sequences)?,
        constraints: described.constraints,
        foreign_keys: described.foreign_keys,
        indexes: described.indexes,
        distribution_columns,
        group_id,
        placement,
        leaf_options,
        tablespace: described.tablespace,
        column_settings: described.column_settings,
        partition_key: described.partition_key,
        attaching: described.attaching,
        bounds: registry()?.bounds(group_id).to_vec(),
        second_level: None,
        attachments: [described.attachments, grantors].concat(),
    }
    .defer_checks())
}

/// The definition of a table that is registered.
pub fn definition_of(table: &ShardedTable) -> Result<TableDefinition, Report> {
    let placement = registry()?.placement(table.group_id).unwrap_or_default().to_vec();
    let definition = read_definition(
        table.rel,
        table.table_id,
        table.group_id,
        table.distribution_columns.clone(),
        placement,
        table.leaf_options.clone(),
    )?;
    Ok(TableDefinition { second_level: ranges::of(table.table_id)?, ..definition })
}

/// The definition of a replicated table.
pub fn definition_of_replicated(table: ReplicatedTable) -> Result<TableDefinition, Report> {
    let storage = describe(table.rel)?.storage;
    let (id, no_columns, no_placement) = (table.table_id, Vec::new(), Vec::new());
    let mut definition = read_definition(table.rel, id, id, no_columns, no_placement, storage)?;
    // No part of every definition, since PostgreSQL refuses it for the parent of a sharded table.
    if let Some(index) = clustered_index(table.rel)? {
        let table = definition.qualified_name();
        definition.attachments.push(format!("ALTER TABLE {table} CLUSTER ON {index}"));
    }
    let log = table.log.map(|log| TableLog { log, shape: table.shape });
    Ok(TableDefinition { log, ..definition })
}

/// The quoted name of the index that CLUSTER takes.
fn clustered_index(rel: pg_sys::Oid) -> Result<Option<String>, Report> {
    queries::look_up_pinned(
        "SELECT quote_ident(c.relname)
         FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid
         WHERE i.indrelid = $1 AND i.indisclustered",
        &[rel.into()],
    )
}

fn describe(rel: pg_sys::Oid) -> Result<Described, Report> {
    // Prints stored expressions, evaluates none of them.
    let json = queries::look_up::<String>(
        "SELECT shardman.describe_table($1)::pg_catalog.text",
        &[rel.into()],
    )?
    .ok_or_else(|| unreadable("The table does not exist."))?;
    check_literals(&json)?;
    serde_json::from_str(&json).map_err(unreadable)
}

fn unreadable(error: impl ToString) -> Report {
    Report::internal("could not read a table definition").detail(error.to_string())
}

/// Refuses a definition that this session has printed with doubled backslashes: other nodes would
/// read each of them as two.
#[allow(unsafe_code)]
pub fn check_literals(definition: &str) -> Result<(), Report> {
    // SAFETY: only this backend's main thread writes the variable.
    if unsafe { pg_sys::standard_conforming_strings } || !definition.contains(r"\\") {
        return Ok(());
    }
    Err(Report::not_supported("cannot send a definition with a backslash to other nodes while standard_conforming_strings is off",
    )
    .detail("Its string constants would have other values there.")
    .hint("Run the statement after SET standard_conforming_strings = on."))
}

fn managed_among(sequences: Vec<serde_json::Value>) -> Result<Vec<SequenceDefinition>, Report> {
    let managed = sequences.into_iter().filter(|sequence| !sequence["sequence_id"].is_null());
    managed.map(|sequence| serde_json::from_value(sequence).map_err(unreadable)).collect()
}

fn refuse_sequences(described: &Described) -> Result<(), Report> {
    let Some(column) = described.local_sequence_columns.first() else { return Ok(()) };
    Err(Report::not_supported(format!("column \"{column}\" of a sharded table cannot draw from a sequence of one node"),
    )
    .detail("Two nodes would give the same value.")
    .hint("Create the sequence while shardman.broadcast_ddl is on, or use serial or GENERATED AS IDENTITY."))
}
