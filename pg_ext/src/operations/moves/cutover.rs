//! Each node's part in the distributed transactions of a move: its registration, its cutover, and its end.
//!
//! In the cutover the partition's table and its foreign table change places on the source and the destination, and the
//! shard map changes on all nodes. A concurrent statement waits, or finds no table of that name and has to be retried.
//! No statement finds an empty table.

use cluster::NodeId;
use cluster::ddl::DroppedReplicas;
use cluster::jobs::JobId;
use cluster::rebalance::{MoveCommand, Relocation};
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pg::{Report, syscache};
use pgrx::prelude::*;

use super::destination::{MATCHES_KEY, key};
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, move_partition, queries, ranges};
use crate::ddl::common::range_limits;
use crate::ddl::enforce_without_validation;
use crate::ha::replicas;
use crate::node::identity::my_identity;
use crate::node::log_client::confirmed_metadata;
use crate::partitions::flip::Flip;
use crate::partitions::lookup::{Leaf, leaves, lock_all, owner_of, role_name};
use crate::partitions::row_triggers::RowTriggers;
use crate::schema_change;
use crate::transfer::{Bound, rename_array_type, rename_taken_indexes};

/// Carries out a command. The DDL lock of this node is held.
pub fn apply(command: &MoveCommand) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    let me = my_identity()?.node_id;
    match command {
        MoveCommand::Register { relocation, after } => {
            after.map_or(Ok(()), |after| schema_change::wait_for(after, false))?;
            register(relocation)
        }
        MoveCommand::Forget(relocation) => forget(relocation),
        MoveCommand::GetReady(relocation) => leaves(relocation).map(drop),
        MoveCommand::Lock { relocation, timeout_ms } => lock(relocation, *timeout_ms),
        MoveCommand::Switch(relocation) => cut_over(relocation, MOVING_SCHEMA, me),
    }
}

/// This node's part in the promotion of a replica: a cutover to the replica's tables on the destination.
#[allow(unsafe_code)]
pub fn apply_promotion(relocation: &Relocation) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    cut_over(relocation, REPLICA_SCHEMA, my_identity()?.node_id)?;
    // Dropping a temporary view of another session would forbid PREPARE TRANSACTION.
    // SAFETY: the backend's own flags. Jobs and node sessions have no temporary tables whose buffers would need it.
    unsafe { pg_sys::MyXactFlags &= !(pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32) };
    Ok(())
}

fn register(relocation: &Relocation) -> Result<(), Report> {
    range_limits::refuse_move(relocation.group)?;
    let [group, partition] = key(relocation);
    // Waits for a move before this one that is not finished here.
    let at = Spi::get_one_with_args::<i32>(
        &format!("SELECT (SELECT node_id FROM shardman.placement WHERE {MATCHES_KEY} FOR UPDATE)"),
        &[group, partition],
    )?;
    if at != Some(relocation.source.0 as i32) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!(
                "partition {} of group {} is not on node {}",
                relocation.partition, relocation.group, relocation.source
            ),
        )
        .hint("Look at shardman.parts."));
    }
    let [group, partition] = key(relocation);
    let other = Spi::get_one_with_args::<i64>(
        "INSERT INTO shardman.move AS m (group_id, pnum, job_id, source, destination)
         VALUES ($1, $2, $3, $4, $5)
         ON CONFLICT (group_id, pnum) DO UPDATE SET job_id = m.job_id
         RETURNING m.job_id",
        &[
            group,
            partition,
            relocation.job.into(),
            (relocation.source.0 as i32).into(),
            (relocation.destination.0 as i32).into(),
        ],
    )?;
    match other {
        Some(job) if job != relocation.job => Err(registered_by(JobId(job as u64), relocation)?),
        _ if relocation.stays => Ok(Spi::run_with_args(
            &format!("UPDATE shardman.move SET stays = true WHERE {MATCHES_KEY}"),
            &key(relocation),
        )?),
        _ => Ok(()),
    }
}

/// The error for a second job on a partition. It is transient if the first has ended, whose row will soon be deleted.
fn registered_by(other: JobId, relocation: &Relocation) -> Result<Report, Report> {
    let Relocation { group, partition, .. } = relocation;
    if confirmed_metadata()?.jobs().has_ended(other) {
        return Ok(Report::new(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!(
                "what job {other} has left of partition {partition} of group {group} is not cleared away yet"
            ),
        )
        .hint("The job tries again by itself."));
    }
    Ok(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        format!("partition {partition} of group {group} is being moved already"),
    )
    .detail(format!("Job {other} does it.")))
}

fn forget(relocation: &Relocation) -> Result<(), Report> {
    let [group, partition] = key(relocation);
    Ok(Spi::run_with_args(
        &format!(
            "DELETE FROM shardman.move WHERE {MATCHES_KEY} AND job_id OPERATOR(pg_catalog.=) $3"
        ),
        &[group, partition, relocation.job.into()],
    )?)
}

/// Locks the parents first, as every statement does, and then the leaves, which alone statements of other nodes lock.
fn lock(relocation: &Relocation, timeout_ms: u32) -> Result<(), Report> {
    let leaves = leaves(relocation)?;
    let relations = leaves.iter().map(|leaf| leaf.parent).chain(leaves.iter().map(|leaf| leaf.oid));
    lock_all(relations.chain(subpartitions(&leaves)?), timeout_ms, pg_sys::AccessExclusiveLock)
}

/// The tables below leaves that are divided into ranges. The action of a foreign key locks nothing above them.
pub fn subpartitions(leaves: &[Leaf]) -> Result<Vec<pg_sys::Oid>, Report> {
    let found = queries::look_up::<Vec<pg_sys::Oid>>(
        "SELECT ARRAY(SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent OPERATOR(pg_catalog.=) ANY ($1) ORDER BY 1)",
        &[Vec::from_iter(leaves.iter().map(|leaf| leaf.oid)).into()],
    )?;
    Ok(found.unwrap_or_default())
}

fn cut_over(relocation: &Relocation, copies: &str, me: NodeId) -> Result<(), Report> {
    let leaves = leaves(relocation)?;
    if me == relocation.source {
        make_remote(&leaves, copies)?;
    } else if me == relocation.destination {
        leaves.iter().try_for_each(|leaf| make_local(leaf, copies))?;
        let partition = relocation.partition.0;
        leaves.iter().try_for_each(|leaf| enforce_without_validation(leaf.parent, partition))?;
    } else {
        // Invalidate the plans that name the partition's former node.
        for leaf in leaves {
            syscache::invalidate_relation(leaf.oid);
        }
    }
    move_partition(relocation)?;
    // The partition's replicas followed the former source.
    let Relocation { group, partition, .. } = *relocation;
    replicas::drop_replicas(&DroppedReplicas { group, partition: Some(partition), node: None })?;
    forget(relocation)
}

/// Replaces local partitions, whose rows are all on another node by now, with foreign tables. They are dropped
/// together, since they may have foreign keys to each other.
fn make_remote(leaves: &[Leaf], copies: &str) -> Result<(), Report> {
    let bounds = leaves.iter().map(Bound::of).collect::<Result<Vec<_>, _>>()?;
    let names: Vec<_> = leaves.iter().map(|leaf| leaf.within(LEAF_SCHEMA)).collect();
    Spi::run(&format!("DROP TABLE {} {}", names.join(", "), drop_behaviour(copies)))?;
    leaves
        .iter()
        .zip(bounds)
        .try_for_each(|(leaf, bound)| create_foreign_table(leaf, &bound.clause))
}

/// Any role can create a view on a leaf. That may fail a move, but must not hold up a failover.
fn drop_behaviour(copies: &str) -> &'static str {
    if copies == REPLICA_SCHEMA { "CASCADE" } else { "RESTRICT" }
}

fn create_foreign_table(leaf: &Leaf, bound: &str) -> Result<(), Report> {
    let parent = leaf.parent_name();
    let owner = role_name(owner_of(leaf.parent)?);
    let triggers = RowTriggers::hide(leaf.parent)?;
    let flip = Flip::over(leaf.parent)?;
    let foreign = leaf.within(REMOTE_SCHEMA);
    Spi::run(&format!(
        "CREATE FOREIGN TABLE {foreign} PARTITION OF {parent} {bound} SERVER shardman"
    ))?;
    flip.back()?;
    triggers.back()?;
    Ok(Spi::run(&format!("ALTER FOREIGN TABLE {foreign} OWNER TO {owner}"))?)
}

/// Replaces a remote partition with its copy in the schema `copies`.
pub fn make_local(leaf: &Leaf, copies: &str) -> Result<(), Report> {
    let Some(oid) = find_by_name(copies, &leaf.name) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("the copy of partition {} is gone", leaf.name),
        ));
    };
    let bound = Bound::of(leaf)?;
    let (copy, table) = (leaf.within(copies), leaf.within(LEAF_SCHEMA));
    end_index_builds(oid)?;
    Spi::run(&format!(
        "DROP FOREIGN TABLE {} {}",
        leaf.within(REMOTE_SCHEMA),
        drop_behaviour(copies)
    ))?;
    if find_by_name(copies, &leaf.finder()).is_some() {
        Spi::run(&format!("DROP INDEX {copies}.{}", leaf.finder()))?;
    }
    rename_taken_indexes(oid)?;
    // Replicas that release 0.2.0 made still have the name that PostgreSQL chose.
    rename_array_type(leaf, copies)?;
    Spi::run(&format!("ALTER TABLE {copy} SET SCHEMA {LEAF_SCHEMA}"))?;
    // The sharded table's owner may have changed since the copy was made.
    let owner = role_name(owner_of(leaf.parent)?);
    Spi::run(&format!("ALTER TABLE {table} OWNER TO {owner}"))?;
    ranges::align_owners()?;
    bound.attach(oid)
}

/// Terminates the index builds on a replica. Their jobs continue on the promoted partition.
fn end_index_builds(copy: pg_sys::Oid) -> Result<(), Report> {
    Ok(Spi::run_with_args(
        "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_progress_create_index
         WHERE relid OPERATOR(pg_catalog.=) $1 AND datname OPERATOR(pg_catalog.=) pg_catalog.current_database()",
        &[copy.into()],
    )?)
}
