//! Writing the shard map. Every write ends with the invalidation that makes
//! all backends read it again.

use cluster::rebalance::Relocation;
use cluster::row_log::TableLog;
use cluster::sharding::TableDefinition;
use cluster::{TableId, TokenId};
use pg::rows::Required;
use pg::{Report, syscache};
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::registry::{MOVES_SIGNAL, TABLES_SIGNAL};
use super::relation::refresh_relation;
use super::{queries, ranges};

/// The next table id of the cluster. The caller holds the DDL lock, here and
/// on the node with the lowest id.
pub fn next_table_id() -> Result<TableId, Report> {
    Ok(TableId(last_table_id()?.0 + 1))
}

/// The last table id given, for a node that joins.
pub fn last_table_id() -> Result<TableId, Report> {
    let last = queries::look_up_pinned::<i64>("SELECT last_table_id FROM shardman.ddl_state", &[])?;
    Ok(TableId(last.required("the row of shardman.ddl_state")? as u64))
}

/// Records that table ids up to `last` have been assigned.
pub fn note_table_id(last: TableId) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE shardman.ddl_state SET last_table_id = GREATEST(last_table_id, $1)",
        &[(last.0 as i64).into()],
    )
}

/// Records a table that now exists as `rel` on this node, and its group's placement if the group is new.
pub fn register_table(definition: &TableDefinition, rel: pg_sys::Oid) -> Result<(), Report> {
    super::note_written();
    let number = |id: TableId| id.0 as i64;
    let placement: Vec<i32> = definition.placement.iter().map(|node| node.0 as i32).collect();
    note_table_id(definition.table_id)?;
    queries::write_pinned(
        "INSERT INTO shardman.sharded_table (table_id, rel, num_parts, distribution_columns, group_id, leaf_options)
         VALUES ($1, $2, $3, $4::name[], $5, $6)",
        &[
            number(definition.table_id).into(),
            rel.into(),
            (placement.len() as i32).into(),
            definition.distribution_columns.clone().into(),
            number(definition.group_id).into(),
            definition.leaf_options.clone().into(),
        ],
    )?;
    if !definition.bounds.is_empty() {
        queries::write_pinned(
            "UPDATE shardman.sharded_table SET bounds = $2::jsonb WHERE rel = $1",
            &[rel.into(), serde_json::json!(definition.bounds).to_string().into()],
        )?;
    }
    let group = [DatumWithOid::from(number(definition.group_id)), placement.into()];
    // Every table of the group carries it: on a node that joins later the table
    // that founded the group may be gone.
    queries::write_pinned(
        "INSERT INTO shardman.placement (group_id, pnum, node_id)
         SELECT $1, (p.n - 1)::int4, p.node_id
         FROM unnest($2) WITH ORDINALITY AS p(node_id, n)
         ON CONFLICT DO NOTHING",
        &group,
    )?;
    note_changed_tables()
}

/// Records a replicated table that now exists as `rel` on this node.
pub fn register_replicated(
    table: TableId,
    rel: pg_sys::Oid,
    log: Option<TableLog>,
) -> Result<(), Report> {
    note_table_id(table)?;
    queries::write_pinned(
        "INSERT INTO shardman.replicated_table (table_id, rel, log_id, shape)
         VALUES ($1, $2, $3, $4)",
        &[
            (table.0 as i64).into(),
            rel.into(),
            log.map(|log| log.log.0 as i32).into(),
            log.map_or(0, |log| log.shape.0 as i64).into(),
        ],
    )?;
    note_changed_tables()
}

/// Records that a change of the schema gives a table with a log another shape.
pub fn note_shape(table: TableId, shape: TokenId) -> Result<(), Report> {
    queries::write_pinned(
        "UPDATE shardman.replicated_table SET shape = $2 WHERE table_id = $1",
        &[(table.0 as i64).into(), (shape.0 as i64).into()],
    )?;
    note_changed_tables()
}

/// Removes a table, sharded or replicated, and its group's placement with the group's last table.
pub fn unregister_table(table: TableId) -> Result<(), Report> {
    queries::write_pinned(
        "WITH gone AS (
             DELETE FROM shardman.sharded_table WHERE table_id = $1 RETURNING group_id)
         DELETE FROM shardman.placement AS p USING gone
         WHERE p.group_id = gone.group_id
           AND NOT EXISTS (SELECT FROM shardman.sharded_table AS t
                           WHERE t.group_id = gone.group_id
                             AND t.table_id <> $1)",
        &[(table.0 as i64).into()],
    )?;
    queries::write_pinned(
        "DELETE FROM shardman.replicated_table WHERE table_id = $1",
        &[(table.0 as i64).into()],
    )?;
    ranges::forget(table)?;
    note_changed_tables()
}

/// Makes all backends read the catalogue of sharded tables again. To be called
/// after writing it by other means than this module.
pub fn note_changed_tables() -> Result<(), Report> {
    super::note_written();
    refresh_relation(super::catalog(TABLES_SIGNAL)?);
    super::forget_registry();
    Ok(())
}

/// Records in the shard map that a partition has moved to another node.
pub fn move_partition(relocation: &Relocation) -> Result<(), Report> {
    let moved = queries::look_up_pinned::<bool>(
        "WITH moved AS (
             UPDATE shardman.placement
             SET node_id = $4, version = version + 1,
                 moved_by = pg_current_xact_id()
             WHERE group_id = $1 AND pnum = $2
               AND node_id = $3
             RETURNING 1)
         SELECT EXISTS (SELECT FROM moved)",
        &[
            (relocation.group.0 as i64).into(),
            i32::from(relocation.partition.0).into(),
            (relocation.source.0 as i32).into(),
            (relocation.destination.0 as i32).into(),
        ],
    )?;
    if moved != Some(true) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!(
                "partition {} of group {} is not on node {}",
                relocation.partition, relocation.group, relocation.source
            ),
        )
        .hint("Look at shardman.parts."));
    }
    note_changed_placement()
}

/// Makes all backends read the shard map again, after the placement of an existing group has changed.
pub fn note_changed_placement() -> Result<(), Report> {
    let placement = super::catalog(MOVES_SIGNAL)?;
    syscache::invalidate_relation(placement);
    note_changed_tables()
}
