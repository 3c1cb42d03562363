//! Cleans up after moves and replica builds that ended while this node was down.

use std::collections::BTreeSet;

use cluster::jobs::{JobId, JobKind, Jobs};
use cluster::rebalance::Relocation;
use cluster::sharding::{LEAF_SCHEMA, LeafName, MOVING_SCHEMA};
use cluster::{PartitionNumber, TableId};
use pg::{Report, query};
use pgrx::prelude::*;

use super::destination::{self, key_of};
use super::source;
use crate::catalog::generated::run_generated;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, queries, registry};

/// A partition of a colocation group.
pub type Place = (TableId, PartitionNumber);

/// The partitions of which a row in `shardman.move`, a copy, a publication, a slot or a replica identity is left here.
pub fn left_over(jobs: &Jobs) -> Result<Vec<Place>, Report> {
    let sql = "SELECT concat($1, group_id, '_', pnum) FROM shardman.move";
    let registered = query::select::<String>(sql, &[Relocation::PREFIX.into()])?;
    let names = registered.into_iter().chain(source::names()?);
    let mut places: BTreeSet<_> = names.filter_map(|name| Relocation::place_of(&name)).collect();
    // A publication that is not ours may rely on the replica identity.
    let copies = queries::look_up_pinned::<Vec<String>>(
        "SELECT ARRAY(SELECT relname::text FROM pg_class WHERE relkind = ANY ('{r,p}')
                        AND (relnamespace = $1::regnamespace
                             OR relnamespace = $2::regnamespace AND relreplident = 'f' AND relname ~ '_[0-9]+$'
                                AND oid NOT IN (SELECT prrelid FROM pg_publication_rel)
                                AND NOT EXISTS (SELECT FROM pg_publication WHERE pubname !~ '^shardman_')))",
        &[MOVING_SCHEMA.into(), LEAF_SCHEMA.into()],
    )?;
    let registry = registry()?;
    for leaf in copies.iter().flatten().filter_map(|name| LeafName::parse(name)) {
        places.extend(registry.table(leaf.table).map(|table| (table.group_id, leaf.partition)));
    }
    let mut left = Vec::new();
    for place in places {
        if is_abandoned(place, jobs)? {
            left.push(place);
        }
    }
    Ok(left)
}

/// Whether no running job owns the leftovers of a partition. They belong to the registered job, or without one possibly
/// to a job whose registration a schema change has deleted.
fn is_abandoned(place: Place, jobs: &Jobs) -> Result<bool, Report> {
    let sql = "SELECT (SELECT job_id FROM shardman.move WHERE group_id = $1 AND pnum = $2)";
    let registered = query::get_one::<i64>(sql, &key_of(place))?;
    if let Some(job) = registered {
        return Ok(jobs.has_ended(JobId(job as u64)));
    }
    Ok(jobs.all().filter(|job| !job.status.is_over()).all(|job| match job.kind {
        JobKind::MovePartition { group, partition, .. }
        | JobKind::CreateReplica { group, partition, .. } => (group, partition) != place,
        _ => true,
    }))
}

/// Drops the leftovers of a partition, unless a job now works on it. `current` asks a majority for the jobs.
pub fn clear(place: Place, current: impl FnOnce() -> Result<Jobs, Report>) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    // A job that is submitted or resumed from here on waits for this lock when it registers.
    let sql = "SELECT FROM shardman.placement WHERE group_id = $1 AND pnum = $2 FOR UPDATE";
    query::update(sql, &key_of(place))?;
    if !is_abandoned(place, &current()?)? {
        return Ok(());
    }
    source::clean_up(place)?;
    destination::discard(place)?;
    query::update("DELETE FROM shardman.move WHERE group_id = $1 AND pnum = $2", &key_of(place))?;
    let (group, partition) = place;
    log!("shardman: cleared away what a job has left of partition {partition} of group {group}");
    Ok(())
}

/// Drops copies of tables that were dropped meanwhile. No job knows of them any more.
pub fn drop_orphaned_copies() -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    // Subpartitions may have gone with their parent.
    run_generated(&format!(
        "SELECT pg_catalog.format('DROP TABLE IF EXISTS {MOVING_SCHEMA}.%I', relname) FROM pg_catalog.pg_class
         WHERE relkind OPERATOR(pg_catalog.=) ANY ('{{r,p}}')
           AND relnamespace OPERATOR(pg_catalog.=) '{MOVING_SCHEMA}'::pg_catalog.regnamespace
           AND NOT EXISTS (SELECT FROM shardman.sharded_table
                           WHERE pg_catalog.starts_with(relname::pg_catalog.text, pg_catalog.concat('shard_', table_id, '_')))"
    ))
}
