//! The source's part of a move: a publication of the leaves, a slot that keeps
//! the changes, and what the leaves look like.

use cluster::environment::SEARCH_PATH;
use cluster::rebalance::{
    Index, LeafDescription, Lsn, ObservedSource, Relocation, SourceDescription,
};
use cluster::sharding::LEAF_SCHEMA;
use pg::guc::with_settings;
use pg::rows::Required;
use pg::{OrRaise, Report, compat, query, rows, wal};
use pgrx::prelude::*;

use super::leftovers::Place;
use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, check_printable_indexes, queries};
use crate::ddl::common::in_use::group_is_gone;
use crate::ha::replicas::replica_nodes_of;
use crate::partitions::lookup::{Leaf, leaves, leaves_of};
use crate::settings;
use crate::transfer::{
    create_slot, drop_publication, drop_slot, ensure_replica_identity, has_full_identity,
    has_generated, has_publication, lock_leftovers, set_replica_identity,
    wait_for_running_transactions,
};

/// Reports how far the move has come on the source. First drops the publication of a restarted replica build, with its
/// slot: it publishes nothing, so a job that reused it would miss changes.
pub fn observe(relocation: &Relocation) -> Result<ObservedSource, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let name = relocation.name();
    let sql = "SELECT true FROM pg_publication WHERE pubname = $1::name AND NOT pubinsert";
    if !query::select::<bool>(sql, &[name.as_str().into()])?.is_empty() {
        lock_leftovers();
        drop_slot(&name)?;
        drop_publication(&name)?;
    }
    Ok(ObservedSource { has_publication: has_publication(&name)?, has_slot: has_slot(&name)? })
}

/// Whether the slot keeps changes. One that is still being created is temporary. Assigns no
/// transaction id, so that a slot can be created afterwards.
fn has_slot(name: &str) -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT true FROM pg_replication_slots WHERE slot_name = $1::name
           AND wal_status <> 'lost' AND NOT temporary AND confirmed_flush_lsn IS NOT NULL",
        &[name.into()],
    )?;
    Ok(found.is_some())
}

/// Publishes the leaves' changes. A leaf without a primary key gets REPLICA IDENTITY FULL during the move.
pub fn publish(relocation: &Relocation) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    limit_lock_waits()?;
    let leaves = leaves(relocation)?;
    if leaves.is_empty() {
        return Err(group_is_gone(relocation.group));
    }
    leaves.iter().try_for_each(ensure_replica_identity)?;
    let names: Vec<_> = leaves.iter().map(|leaf| leaf.within(LEAF_SCHEMA)).collect();
    let mut options = "";
    for leaf in &leaves {
        if has_generated(leaf.oid, 's')? {
            options = compat::PUBLISHES_GENERATED;
        }
    }
    let name = relocation.name();
    Spi::run(&format!("CREATE PUBLICATION {name} FOR TABLE {}{options}", names.join(", ")))?;
    // Changes of a range are those of the partition.
    Ok(Spi::run(&format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = true)"))?)
}

/// Applies `shardman.move_lock_timeout` to this transaction, since users of a leaf queue behind its lock requests.
pub fn limit_lock_waits() -> Result<(), Report> {
    let milliseconds = settings::move_lock_timeout();
    Ok(Spi::run(&format!("SET LOCAL lock_timeout = '{milliseconds}ms'"))?)
}

/// Creates the slot unless it exists, and waits for the transactions that are running then.
pub fn make_slot(relocation: &Relocation) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let name = relocation.name();
    if !has_slot(&name)? {
        drop_slot(&name)?;
        create_slot(&name, "pgoutput", false)?;
    }
    // A transaction whose commit record precedes the slot's start may still count
    // as running for a moment, or for as long as a standby takes. The slot will not
    // bring it; so the copy must not begin before it is over.
    wait_for_running_transactions()
}

/// Describes the sizes and indexes of the leaves that are to be moved.
pub fn describe(relocation: &Relocation) -> Result<SourceDescription, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let leaves = leaves(relocation)?.into_iter().map(describe_leaf);
    // The destination may have another search path.
    with_settings(&[SEARCH_PATH], || {
        Ok(SourceDescription { leaves: leaves.collect::<Result<_, _>>()? })
    })
}

/// Must run under the pinned search path.
fn describe_leaf(leaf: Leaf) -> Result<LeafDescription, Report> {
    check_printable_indexes(leaf.oid)?;
    let (bytes, rows) = Spi::get_two_with_args::<i64, i64>(
        "SELECT sum(pg_table_size(c.oid))::int8,
                sum(CASE WHEN c.reltuples >= 0 THEN c.reltuples::int8 END)::int8
         FROM pg_partition_tree($1) AS t JOIN pg_class AS c ON c.oid = t.relid WHERE t.isleaf",
        &[leaf.oid.into()],
    )?;
    let indexes = rows::select::<(String, Option<String>, bool, Option<String>, Option<String>)>(
            // The definition of a primary key or unique constraint lacks the index's storage parameters.
            "SELECT c.relname::text,
                    CASE WHEN c.reloptions IS NULL OR k.contype = 'x' THEN pg_get_constraintdef(k.oid)
                         ELSE regexp_replace(pg_get_constraintdef(k.oid), '( DEFERRABLE)?( INITIALLY DEFERRED)?$',
                                  format(E' WITH (%s)\\\\&', array_to_string(c.reloptions, ', '))) END,
                    i.indisunique,
                    regexp_replace(substr(pg_get_indexdef(c.oid),
                        length('CREATE ' || CASE WHEN i.indisunique THEN 'UNIQUE ' ELSE '' END
                                          || 'INDEX ' || quote_ident(c.relname)) + 1), '^ ON ONLY ', ' ON '),
                    (SELECT spcname::text FROM pg_tablespace WHERE oid = c.reltablespace)
             FROM pg_index AS i
                  JOIN pg_class AS c ON c.oid = i.indexrelid
                  LEFT JOIN pg_constraint AS k ON k.conindid = i.indexrelid
                       AND k.conrelid = i.indrelid AND k.contype = ANY ('{p,u,x}')
             WHERE i.indrelid = $1 AND i.indisvalid
             ORDER BY k.oid NULLS LAST, c.relname",
        &[leaf.oid.into()],
    )?;
    let indexes =
        indexes.into_iter().map(|(name, constraint, is_unique, definition, tablespace)| {
            // An index that is dropped concurrently has no definition.
            let definition = definition.unwrap_or_default();
            Index { name, constraint, is_unique, definition, tablespace }
        });
    Ok(LeafDescription {
        name: leaf.name,
        bytes: bytes.unwrap_or_default(),
        rows,
        indexes: indexes.collect(),
        options: leaf.options,
    })
}

/// Lets the slot forget what was applied, and makes it possible for decoding to
/// begin near the end of the WAL. Returns a position: everything before it is
/// among the changes that can be read now.
#[pg_extern(sql = false)]
fn move_forward(slot: &str, applied: &str) -> String {
    forward(slot, applied).or_raise().to_string()
}

#[allow(unsafe_code)]
fn forward(slot: &str, applied: &str) -> Result<Lsn, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Spi::run_with_args(
        "SELECT pg_catalog.pg_replication_slot_advance(slot_name, $2::pg_catalog.pg_lsn)
         FROM pg_catalog.pg_replication_slots
         WHERE slot_name OPERATOR(pg_catalog.=) $1::pg_catalog.name
           AND confirmed_flush_lsn OPERATOR(pg_catalog.<) $2::pg_catalog.pg_lsn",
        &[slot.into(), applied.into()],
    )?;
    // SAFETY: writes a WAL record, as the background writer does from time to time.
    unsafe { pg_sys::LogStandbySnapshot() };
    // The slot finds earlier commits only once they are on disk.
    let end = Spi::get_one::<String>(
        "SELECT pg_catalog.pg_logical_emit_message(false, 'shardman', '')::pg_catalog.text",
    )?;
    let end: Lsn = end.and_then(|it| it.parse().ok()).required("the current WAL position")?;
    wal::flush(end.0);
    Ok(end)
}

/// The names of the publications and slots that moves have on this node.
pub fn names() -> Result<Vec<String>, Report> {
    query::select(
        "SELECT pubname::text FROM pg_publication WHERE starts_with(pubname, $1)
         UNION SELECT slot_name::text FROM pg_replication_slots
               WHERE starts_with(slot_name, $1) AND database = current_database()",
        &[Relocation::PREFIX.into()],
    )
}

/// Removes the publications and slots of a partition, and the replica identity of its leaves that are still here.
pub fn clean_up(place @ (group, partition): Place) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    lock_leftovers();
    for name in names()?.iter().filter(|name| Relocation::place_of(name) == Some(place)) {
        drop_slot(name)?;
        drop_publication(name)?;
    }
    for leaf in leaves_of(group, partition)? {
        // The streams of replicas need the same replica identity.
        let is_free = find_by_name(LEAF_SCHEMA, &leaf.name).is_some()
            && replica_nodes_of(&leaf.name)?.is_empty();
        if is_free && has_full_identity(leaf.oid)? {
            set_replica_identity(leaf.oid, pg_sys::REPLICA_IDENTITY_DEFAULT)?;
        }
    }
    Ok(())
}
