//! Each node's part in the distributed transactions of a move: its registration, its cutover, and its end.
//!
//! In the cutover the partition's table and its foreign table change places on the source and the destination, and the
//! shard map changes on all nodes. A concurrent statement waits, or finds no table of that name and has to be retried.
//! No statement finds an empty table.

use cluster::NodeId;
use cluster::ddl::DroppedReplicas;
use cluster::jobs::JobId;
use cluster::rebalance::{MoveCommand, NewReplicas, Relocation};
use cluster::sharding::{LEAF_SCHEMA, MOVING_SCHEMA, REMOTE_SCHEMA, REPLICA_SCHEMA};
use pg::{Report, query, syscache};
use pgrx::prelude::*;

use super::destination::key;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::find_by_name;
use crate::catalog::{ActingAs, move_partition, ranges};
use crate::ddl::common::range_limits;
use crate::ddl::enforce_without_validation;
use crate::ha::replicas;
use crate::node::identity::my_identity;
use crate::node::log_client::confirmed_metadata;
use crate::partitions::flip::Flip;
use crate::partitions::lookup::{Leaf, leaves, lock_all, owner_of, role_name, with_subpartitions};
use crate::partitions::row_triggers::RowTriggers;
use crate::schema_change;
use crate::transfer::{Bound, align_settings, set_schema};
use crate::txn::recovery;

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
        MoveCommand::Lock { relocation, timeout_ms } => lock_all(
            relations_of(relocation)?.into_iter(),
            *timeout_ms,
            pg_sys::AccessExclusiveLock,
        ),
        MoveCommand::Switch(relocation) => cut_over(relocation, MOVING_SCHEMA, None, me),
        MoveCommand::SwitchWithReplicas { relocation, replicas } => {
            cut_over(relocation, MOVING_SCHEMA, Some(replicas), me)
        }
    }
}

/// This node's part in the promotion of a replica: a cutover to the replica's tables on the destination.
#[allow(unsafe_code)]
pub fn apply_promotion(relocation: &Relocation) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    cut_over(relocation, REPLICA_SCHEMA, None, my_identity()?.node_id)?;
    recovery::wait_for_lockers(relocation.source);
    // Dropping a temporary view of another session would forbid PREPARE TRANSACTION.
    // SAFETY: the backend's own flags. Jobs and node sessions have no temporary tables whose buffers would need it.
    unsafe { pg_sys::MyXactFlags &= !(pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32) };
    Ok(())
}

fn register(relocation: &Relocation) -> Result<(), Report> {
    range_limits::refuse_move(relocation.group)?;
    let Relocation { job, group, partition, source, destination, .. } = *relocation;
    // Waits for a move before this one that is not finished here.
    let at = query::get_one::<i32>(
        "SELECT (SELECT node_id FROM shardman.placement WHERE group_id = $1 AND pnum = $2 FOR UPDATE)",
        &key(relocation),
    )?;
    if at != Some(source.0 as i32) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("partition {partition} of group {group} is not on node {source}"),
        )
        .hint("Look at shardman.parts."));
    }
    let [group, partition] = key(relocation);
    let other = query::get_one::<i64>(
        "INSERT INTO shardman.move AS m (group_id, pnum, job_id, source, destination)
         VALUES ($1, $2, $3, $4, $5)
         ON CONFLICT (group_id, pnum) DO UPDATE SET job_id = m.job_id
         RETURNING m.job_id",
        &[group, partition, job.into(), (source.0 as i32).into(), (destination.0 as i32).into()],
    )?;
    match other {
        Some(job) if job != relocation.job => Err(registered_by(JobId(job as u64), relocation)?),
        _ if relocation.stays => query::update(
            "UPDATE shardman.move SET stays = true WHERE group_id = $1 AND pnum = $2",
            &key(relocation),
        ),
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
    let sql = "DELETE FROM shardman.move WHERE group_id = $1 AND pnum = $2 AND job_id = $3";
    query::update(sql, &[group, partition, relocation.job.into()])
}

/// The tables that a cutover locks, in that order: the parents first, as every statement does; then the leaves, the
/// only tables that other nodes' statements lock; then their subpartitions.
pub fn relations_of(relocation: &Relocation) -> Result<Vec<pg_sys::Oid>, Report> {
    let (parents, leaves): (Vec<_>, Vec<_>) =
        leaves(relocation)?.iter().map(|leaf| (leaf.parent, leaf.oid)).unzip();
    Ok([parents, with_subpartitions(leaves)?].concat())
}

fn cut_over(
    relocation: &Relocation,
    copies: &str,
    new: Option<&NewReplicas>,
    me: NodeId,
) -> Result<(), Report> {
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
    if let Some(new) = new {
        replicas::begin_after_move(relocation, new, me)?;
    }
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
        )
        .detail("The table that was to replace the partition does not exist on this node."));
    };
    let bound = Bound::of(leaf)?;
    let table = leaf.within(LEAF_SCHEMA);
    end_index_builds(oid)?;
    let foreign = leaf.within(REMOTE_SCHEMA);
    Spi::run(&format!("DROP FOREIGN TABLE {foreign} {}", drop_behaviour(copies)))?;
    if find_by_name(copies, &leaf.finder()).is_some() {
        Spi::run(&format!("DROP INDEX {copies}.{}", leaf.finder()))?;
    }
    set_schema(oid, LEAF_SCHEMA)?;
    // The sharded table's owner may have changed since the copy was made.
    let owner = role_name(owner_of(leaf.parent)?);
    Spi::run(&format!("ALTER TABLE {table} OWNER TO {owner}"))?;
    ranges::align_owners()?;
    align_settings(leaf, oid)?;
    bound.attach(oid)
}

/// Terminates the index builds on a replica. Their jobs continue on the promoted partition.
fn end_index_builds(copy: pg_sys::Oid) -> Result<(), Report> {
    query::update(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_progress_create_index
         WHERE relid = ANY ($1) AND datname = current_database()",
        &[with_subpartitions(vec![copy])?.into()],
    )
}
