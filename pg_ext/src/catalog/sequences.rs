//! Reading and writing the catalogue of managed sequences.

use cluster::SequenceId;
use cluster::metadata::SequenceBounds;
use cluster::sharding::SequenceDefinition;
use pg::{Report, locks, query, relation, syscache};
use pgrx::prelude::*;
use serde::Deserialize;

use super::grantors::grantors_of_relations;
use super::user_switch::ActingAs;
use super::{note_changed_tables, queries};

/// What `shardman.describe_sequence` returns of a sequence that may not be
/// managed yet.
#[derive(Deserialize)]
struct Described {
    sequence_id: Option<u64>,
    start: i64,
    increment: i64,
    min: i64,
    max: i64,
    cycle: bool,
}

fn describe(rel: pg_sys::Oid) -> Result<String, Report> {
    let json = queries::look_up::<String>(
        "SELECT shardman.describe_sequence($1)::pg_catalog.text",
        &[rel.into()],
    )?;
    json.ok_or_else(|| unreadable("The sequence does not exist."))
}

fn unreadable(error: impl ToString) -> Report {
    Report::internal("could not read a sequence definition").detail(error.to_string())
}

/// The definition of a managed sequence.
pub fn definition_of_sequence(rel: pg_sys::Oid) -> Result<SequenceDefinition, Report> {
    with_grantors(rel, serde_json::from_str(&describe(rel)?).map_err(unreadable)?)
}

fn with_grantors(
    rel: pg_sys::Oid,
    mut definition: SequenceDefinition,
) -> Result<SequenceDefinition, Report> {
    definition.attachments.extend(grantors_of_relations(&[rel])?);
    Ok(definition)
}

/// The definition that a local sequence will have when it is managed: it continues at its current position. The caller
/// prevents concurrent `nextval()`.
pub fn future_definition_of_sequence(rel: pg_sys::Oid) -> Result<SequenceDefinition, Report> {
    // ALTER SEQUENCE does not wait for a query of the sequence, and removes the file that it reads. The lock of
    // `nextval()` prevents that. It is released at once, since a job's transaction may go on to copy rows for hours.
    locks::lock_relation(rel, pg_sys::RowExclusiveLock);
    let mut json: serde_json::Value = serde_json::from_str(&describe(rel)?).map_err(unreadable)?;
    let Described { start, increment, min, max, cycle, .. } =
        serde_json::from_value(json.clone()).map_err(unreadable)?;
    let next = next_value(rel, increment)?;
    locks::unlock_relation(rel, pg_sys::RowExclusiveLock);
    let bounds = SequenceBounds { first: start, increment, min, max, cycle };
    json["sequence_id"] = new_sequence_id()?.0.into();
    json["first"] = next.unwrap_or(start).into();
    json["block_size"] = bounds.default_block_size().into();
    with_grantors(rel, serde_json::from_value(json).map_err(unreadable)?)
}

/// The value that a sequence of one node gives next, whatever its bounds are.
fn next_value(rel: pg_sys::Oid, increment: i64) -> Result<Option<i64>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::get_one(&format!(
        "SELECT CASE WHEN is_called THEN last_value OPERATOR(pg_catalog.+) {increment}
                     ELSE last_value END FROM {}",
        relation::qualified_name(rel)
    ))?)
}

/// The sequences that belong to a table's columns.
pub fn owned_sequences(table: pg_sys::Oid) -> Result<Vec<pg_sys::Oid>, Report> {
    let found = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
        "SELECT array_agg(s) FROM shardman.owned_sequences($1) AS s",
        &[table.into()],
    )?;
    Ok(found.unwrap_or_default())
}

/// The managed sequences that belong to no managed table, with their owners,
/// for a node that joins.
pub fn standalone_sequences() -> Result<Vec<(String, SequenceDefinition)>, Report> {
    let found = {
        let _acting = ActingAs::owner_of_the_catalogs();
        query::select::<(String, pg_sys::Oid)>(
            "SELECT pg_get_userbyid(c.relowner)::text, m.rel
                 FROM shardman.managed_sequence AS m
                      JOIN pg_class AS c ON c.oid = m.rel
                 WHERE m.rel <> ALL (ARRAY(
                     SELECT s FROM (SELECT rel FROM shardman.sharded_table
                                    UNION ALL SELECT rel FROM shardman.replicated_table) AS t,
                                   shardman.owned_sequences(t.rel) AS s))
                 ORDER BY m.sequence_id",
            &[],
        )?
    };
    found.into_iter().map(|(owner, rel)| Ok((owner, definition_of_sequence(rel)?))).collect()
}

/// Registers a local sequence as a new managed one. Returns its definition, or `None` if it was managed already.
pub fn register_new(rel: pg_sys::Oid) -> Result<Option<SequenceDefinition>, Report> {
    let described: Described = serde_json::from_str(&describe(rel)?).map_err(unreadable)?;
    if described.sequence_id.is_some() {
        return Ok(None);
    }
    let Described { start, increment, min, max, cycle, .. } = described;
    let bounds = SequenceBounds { first: start, increment, min, max, cycle };
    // The statement may have restarted it, or numbered rows with it.
    let first = next_value(rel, increment)?.unwrap_or(start);
    register_sequence(rel, new_sequence_id()?, first, bounds.default_block_size())?;
    definition_of_sequence(rel).map(Some)
}

/// Registers a managed sequence, or updates its entry.
pub fn register_sequence(
    rel: pg_sys::Oid,
    id: SequenceId,
    first: i64,
    block_size: u32,
) -> Result<(), Report> {
    queries::write_pinned(
        "INSERT INTO shardman.managed_sequence (sequence_id, rel, first_value, block_size)
         VALUES ($1, $2, $3, $4)
         ON CONFLICT (rel) DO UPDATE SET sequence_id = excluded.sequence_id,
             first_value = excluded.first_value, block_size = excluded.block_size",
        &[(id.0 as i64).into(), rel.into(), first.into(), (block_size as i32).into()],
    )?;
    // PostgreSQL's own cache would keep values of a block that is over.
    queries::write_pinned(
        "UPDATE pg_sequence SET seqcache = 1
         WHERE seqrelid = $1 AND seqcache <> 1",
        &[rel.into()],
    )?;
    // Plans that call only PostgreSQL's own `nextval()` for it are now invalid.
    syscache::invalidate_relation(rel);
    note_changed_tables()
}

/// Removes the entry of a sequence that stays as one of this node.
pub fn unregister_sequence(rel: pg_sys::Oid) -> Result<(), Report> {
    queries::write_pinned("DELETE FROM shardman.managed_sequence WHERE rel = $1", &[rel.into()])?;
    note_changed_tables()
}

/// Replaces generation `id` of a sequence with generation `new`.
pub fn restart_sequence(
    id: SequenceId,
    new: SequenceId,
    first: i64,
    block_size: u32,
) -> Result<(), Report> {
    match sequence_with_id(id)? {
        Some(rel) => register_sequence(rel, new, first, block_size),
        None => Err(Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            "a managed sequence does not exist on this node",
        )
        .detail("The catalog of this node has no entry for the sequence that is to be restarted.")),
    }
}

/// The sequence of this node whose current generation is `id`.
pub fn sequence_with_id(id: SequenceId) -> Result<Option<pg_sys::Oid>, Report> {
    queries::look_up_pinned::<pg_sys::Oid>(
        "SELECT rel FROM shardman.managed_sequence WHERE sequence_id = $1",
        &[(id.0 as i64).into()],
    )
}

/// Removes the entries of dropped sequences, and returns their generations.
pub fn forget_dropped_sequences() -> Result<Vec<SequenceId>, Report> {
    let gone = queries::look_up_pinned::<Vec<i64>>(
        "WITH gone AS (
             DELETE FROM shardman.managed_sequence AS m
             WHERE NOT EXISTS (SELECT FROM pg_sequence AS s
                               WHERE s.seqrelid = m.rel)
             RETURNING sequence_id)
         SELECT array_agg(sequence_id) FROM gone",
        &[],
    )?;
    let Some(gone) = gone else { return Ok(Vec::new()) };
    note_changed_tables()?;
    Ok(gone.into_iter().map(|id| SequenceId(id as u64)).collect())
}

/// A new generation for a sequence: 63 random bits, so that it fits bigint.
pub fn new_sequence_id() -> Result<SequenceId, Report> {
    Ok(SequenceId(u64::from_ne_bytes(pg::random::bytes()?) >> 1))
}
