//! The destination's part of a move: tables to copy to, and their indexes. They
//! stand in a schema of their own until the cutover, under the leaves' names.

use cluster::identifier::quote_identifier;
use cluster::rebalance::{
    Index, LeafDescription, ObservedDestination, Relocation, SourceDescription,
};
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA};
use pg::{Report, query};
use pgrx::datum::DatumWithOid;
use pgrx::prelude::*;

use super::leftovers::Place;
use crate::catalog::ActingAs;
use crate::catalog::printed::as_printed;
use crate::catalog::relation::find_by_name;
use crate::ha::replicas::is_held;
use crate::partitions::lookup::{Leaf, leaves, leaves_of};
use crate::transfer::{create_lookup_index, has_key, index_name, make_like_parent};

/// The key of a move in `shardman.move`.
pub fn key(relocation: &Relocation) -> [DatumWithOid<'static>; 2] {
    key_of(relocation.place())
}

/// The key of a partition in `shardman.move` and `shardman.placement`.
pub fn key_of((group, partition): Place) -> [DatumWithOid<'static>; 2] {
    [(group.0 as i64).into(), i32::from(partition.0).into()]
}

/// Locks the job's row for a transaction that has locked tables. A change of the schema deletes the row
/// of a replica that is being built and then waits for those tables. To wait for the row would be a
/// deadlock, whose victim might be the user; so this fails with 55P03, and the job tries again.
pub fn lock_row(relocation: &Relocation) -> Result<(), Report> {
    if !relocation.stays {
        return Ok(());
    }
    query::update(
        "SELECT FROM shardman.move WHERE group_id = $1 AND pnum = $2 FOR NO KEY UPDATE NOWAIT",
        &key(relocation),
    )
}

/// Reports how far the move has come on the destination.
pub fn observe(relocation: &Relocation) -> Result<ObservedDestination, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let leaves = leaves(relocation)?;
    let present =
        leaves.iter().filter(|leaf| find_by_name(MOVING_SCHEMA, &leaf.name).is_some()).count();
    // Made in one transaction: all or none, unless a user dropped one.
    let has_leaves = present > 0;
    let is_whole = present == leaves.len();
    let sql = "SELECT snapshot IS NOT NULL, is_indexed FROM shardman.move WHERE group_id = $1 AND pnum = $2";
    // There is no row before the move is registered.
    let found = query::select::<(bool, bool)>(sql, &key(relocation))?.pop().unwrap_or_default();
    Ok(ObservedDestination {
        has_leaves,
        is_copied: is_whole && found.0,
        is_indexed: is_whole && found.1,
        is_held: is_held(relocation)?,
    })
}

/// Creates empty copies without indexes, in place of those of an earlier attempt.
pub fn make_leaves(relocation: &Relocation, description: &SourceDescription) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    drop_copies(relocation.place())?;
    let (mut bytes, mut rows) = (0, Some(0));
    for leaf in leaves(relocation)? {
        let described = described(description, &leaf)?;
        bytes += described.bytes;
        rows = rows.zip(described.rows).map(|(sum, rows)| sum + rows);
        make_like_parent(&leaf, MOVING_SCHEMA, "")?;
    }
    lock_row(relocation)?;
    forget_progress(relocation.place())?;
    let [group, partition] = key(relocation);
    query::update(
        "UPDATE shardman.move SET bytes_total = $3, rows_total = $4 WHERE group_id = $1 AND pnum = $2",
        &[group, partition, bytes.into(), rows.into()],
    )
}

fn described<'a>(
    description: &'a SourceDescription,
    leaf: &Leaf,
) -> Result<&'a LeafDescription, Report> {
    description.leaves.iter().find(|described| described.name == leaf.name).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("partition {} differs between the nodes", leaf.name),
        )
        .hint("Compare shardman.schema_digest() of the nodes.")
    })
}

/// Gives the tables the indexes that the source's leaves have.
pub fn make_indexes(
    relocation: &Relocation,
    description: &SourceDescription,
) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    for leaf in leaves(relocation)? {
        let indexes = &described(description, &leaf)?.indexes;
        for index in indexes {
            in_tablespace(index.tablespace.as_deref(), || as_printed(|| make_index(&leaf, index)))?;
        }
        if find_by_name(MOVING_SCHEMA, &leaf.name).map(has_key).transpose()? == Some(false) {
            create_lookup_index(&leaf, MOVING_SCHEMA)?;
        }
        Spi::run(&format!("ANALYZE {}", leaf.within(MOVING_SCHEMA)))?;
    }
    lock_row(relocation)?;
    let sql = "UPDATE shardman.move SET is_indexed = true WHERE group_id = $1 AND pnum = $2";
    query::update(sql, &key(relocation))
}

/// Has indexes be made in a tablespace, if this node has one of that name.
fn in_tablespace(
    name: Option<&str>,
    work: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    let set = |name: Option<&str>| {
        Spi::run_with_args(
            "SELECT pg_catalog.set_config('default_tablespace', (
                 SELECT spcname::pg_catalog.text FROM pg_catalog.pg_tablespace
                 WHERE spcname::pg_catalog.text OPERATOR(pg_catalog.=) $1), true)",
            &[name.into()],
        )
    };
    if name.is_none() {
        return work();
    }
    set(name)?;
    work()?;
    // NULL restores the default.
    Ok(set(None)?)
}

fn make_index(leaf: &Leaf, index: &Index) -> Result<(), Report> {
    let table = leaf.within(MOVING_SCHEMA);
    let name = quote_identifier(&index_name(leaf, &index.name));
    match &index.constraint {
        Some(constraint) => {
            Spi::run(&format!("ALTER TABLE {table} ADD CONSTRAINT {name} {constraint}"))?;
        }
        None => {
            // " ON schema.table USING …"
            let at_source = format!(" ON {} ", leaf.within_unquoted(LEAF_SCHEMA));
            let rest = index.definition.strip_prefix(&at_source).ok_or_else(|| {
                Report::internal("could not read an index definition")
                    .detail(index.definition.clone())
            })?;
            let unique = if index.is_unique { "UNIQUE " } else { "" };
            Spi::run(&format!("CREATE {unique}INDEX {name} ON {table} {rest}"))?;
        }
    }
    Ok(())
}

/// Drops what was copied.
pub fn discard(place: Place) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    drop_copies(place)?;
    forget_progress(place)
}

fn drop_copies((group, partition): Place) -> Result<(), Report> {
    for leaf in leaves_of(group, partition)? {
        if let Some(table) = find_by_name(MOVING_SCHEMA, &leaf.name) {
            terminate_writers(table)?;
            Spi::run(&format!("DROP TABLE {}", leaf.within(MOVING_SCHEMA)))?;
        }
    }
    Ok(())
}

fn forget_progress(place: Place) -> Result<(), Report> {
    query::update(
        "UPDATE shardman.move
             SET snapshot = NULL, applied = NULL, is_indexed = false, rows_copied = NULL, behind = NULL
             WHERE group_id = $1 AND pnum = $2",
        &key_of(place),
    )
}

/// Ends sessions that still fill a table for a driver that is gone.
pub fn terminate_writers(table: pg_sys::Oid) -> Result<(), Report> {
    query::update(
        "SELECT pg_terminate_backend(pid) FROM pg_locks
         WHERE locktype = 'relation' AND relation = $1
           AND mode <> ALL ('{AccessShareLock,ShareUpdateExclusiveLock}')
           AND pid <> pg_backend_pid()
           AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
        &[table.into()],
    )
}

/// Records the phase of the move in `shardman.move`.
pub fn record_phase(relocation: &Relocation, phase: &str) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let [group, partition] = key(relocation);
    let sql = "UPDATE shardman.move SET phase = $3 WHERE group_id = $1 AND pnum = $2";
    query::update(sql, &[group, partition, phase.into()])
}
