//! The SQL-callable functions of replicas, and the changes that they make on all nodes.

use cluster::ddl::{DroppedReplicas, NodeCommand};
use cluster::jobs::JobKind;
use cluster::metadata::ReplicaNodes;
use cluster::sharding::MAX_REPLICAS;
use cluster::{NodeId, TableId};
use pg::relation::printed_name;
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::reconciler::{may_have_replicas, set_wanted_count};
use super::{drop_replicas, local};
use crate::catalog::replica_levels::levels;
use crate::catalog::{queries, ranges, registry};
use crate::jobs;
use crate::node::{log_client, serving};
use crate::partitions::lookup::partition_of;
use crate::rpc::peers::active;
use crate::schema_change::{self, lock_ddl, send};

#[pg_extern(sql = false)]
fn set_replevel(rel: pg_sys::Oid, replevel: i32) {
    set_level(rel, replevel).or_raise();
}

/// Sets the number of replicas for each partition of a table's colocation group.
pub fn set_level(rel: pg_sys::Oid, level: i32) -> Result<(), Report> {
    let count =
        u16::try_from(level).ok().filter(|count| *count <= MAX_REPLICAS).ok_or_else(|| {
            Report::new(
                PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
                format!("a partition cannot have {level} replicas"),
            )
            .hint(format!("Possible are 0 to {MAX_REPLICAS}."))
        })?;
    lock_ddl()?;
    let Some(group) = registry()?.table_of(rel).map(|table| table.group_id) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a sharded table", printed_name(rel)),
        )
        .hint("Replicated tables are on every node anyway."));
    };
    set_group_level(group, count)
}

/// Sets the number of replicas of a group and its unique keys on all nodes. The transaction must hold the DDL lock.
pub fn set_group_level(group: TableId, count: u16) -> Result<(), Report> {
    if count > 0 {
        check_ranges(group)?;
    }
    // A table cannot be written without the values of its unique keys.
    let of_keys = queries::look_up::<Vec<i64>>(
        "SELECT ARRAY(
             SELECT v.group_id FROM shardman.sharded_table AS t
                  JOIN shardman.unique_keys AS k ON k.rel::pg_catalog.oid OPERATOR(pg_catalog.=) t.rel
                  JOIN shardman.sharded_table AS v
                       ON v.rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass(pg_catalog.format('shardman_unique.%I', k.kept_in))
             WHERE t.group_id OPERATOR(pg_catalog.=) $1)",
        &[(group.0 as i64).into()],
    )?;
    let of_keys = of_keys.into_iter().flatten().map(|id| TableId(id as u64));
    of_keys.chain([group]).try_for_each(|group| {
        if count == 0 {
            // A group that is not registered stays so: its schema can then change while a node is down.
            if !may_have_replicas(group)? {
                return Ok(());
            }
            drop_everywhere(DroppedReplicas { group, partition: None, node: None })?;
        }
        want_everywhere(group, count)
    })
}

/// Refuses replicas of a group with a detached range, which a failover would lose.
fn check_ranges(group: TableId) -> Result<(), Report> {
    for table in registry()?.tables().iter().filter(|table| table.group_id == group) {
        let Some(level) = ranges::of(table.table_id)? else { continue };
        check_version_for_ranges()?;
        if let Some(detached) = level.subparts.iter().find(|it| it.is_detached) {
            return Err(Report::not_supported(format!(
                "partitions of {} cannot have replicas",
                printed_name(table.rel)
            ))
            .detail(format!(
                "Subpartition {} is detached, and a failover would lose its rows.",
                detached.number
            ))
            .hint("Use shardman.attach_subpart() or shardman.drop_subpart() first."));
        }
    }
    Ok(())
}

/// Refuses replicas of a table with ranges while a node could not keep them.
pub fn check_version_for_ranges() -> Result<(), Report> {
    serving::needs_catalog_0_3("a replica of a table with ranges")
}

fn want_everywhere(group: TableId, count: u16) -> Result<(), Report> {
    set_wanted_count(group, count)?;
    send::send_to_all(&NodeCommand::WantReplicas { group, count })
}

/// Whether a job that builds a replica should continue. A manually requested replica may be the group's first; the
/// group is then registered on all nodes.
pub fn is_wanted(group: TableId, is_by_hand: bool) -> Result<bool, Report> {
    if registry()?.placement(group).is_none() {
        return Ok(false);
    }
    if is_by_hand && !may_have_replicas(group)? {
        lock_ddl()?;
        want_everywhere(group, levels()?.get(&group).copied().unwrap_or(0))?;
    }
    Ok(is_by_hand || levels()?.get(&group).is_some_and(|count| *count > 0))
}

#[pg_extern(sql = false)]
fn create_replica(part_name: &str, node: i32) -> i64 {
    create(part_name, node).or_raise()
}

fn create(part_name: &str, node: i32) -> Result<i64, Report> {
    let (group, partition, source) = partition_of(part_name)?;
    let destination = active(&*registry()?, node)?.id;
    if source == destination {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("partition \"{part_name}\" itself is on node {node}"),
        )
        .hint("Choose a node other than the partition's owner for the replica."));
    }
    check_ranges(group)?;
    let part_name = part_name.to_owned();
    let kind = JobKind::CreateReplica {
        part_name,
        group,
        partition,
        source,
        destination,
        is_by_hand: true,
    };
    Ok(jobs::submit(kind)?.0 as i64)
}

#[pg_extern(sql = false)]
fn drop_replica(part_name: &str, node: i32) {
    let dropped = || {
        let (group, partition, _) = partition_of(part_name)?;
        lock_ddl()?;
        let node = Some(NodeId(node.unsigned_abs()));
        drop_everywhere(DroppedReplicas { group, partition: Some(partition), node })
    };
    dropped().or_raise();
}

/// Drops replicas on all nodes. The current transaction must hold the DDL lock.
pub fn drop_everywhere(dropped: DroppedReplicas) -> Result<(), Report> {
    if !schema_change::is_cleanup() {
        check_sources(&dropped)?;
    }
    drop_replicas(&dropped)?;
    send::send_to_all(&NodeCommand::DropReplicas(dropped))
}

/// Refuses to drop the replicas of a partition whose node is down: they may be all that is left of it.
fn check_sources(dropped: &DroppedReplicas) -> Result<(), Report> {
    let registry = registry()?;
    let placement = registry.placement(dropped.group).unwrap_or_default();
    let is_dropped = |number: u16| dropped.partition.is_none_or(|partition| partition.0 == number);
    let sources = (0u16..).zip(placement).filter(|(number, _)| is_dropped(*number));
    let mut sources = sources.filter_map(|(_, node)| registry.member(*node));
    // A node that has just died counts as active for some seconds.
    let missing = schema_change::missing_members()?;
    let Some(lost) = sources.find(|member| !member.is_active || missing.contains(&member.id))
    else {
        return Ok(());
    };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("replicas cannot be dropped while node \"{}\" is down", lost.name),
    )
    .detail("Its partitions are about to fail over to them. A schema change that replicas cannot follow drops them, too.")
    .hint("Try again in a few seconds. If it is down for longer, start it, or remove it with shardman.rm_node()."))
}

/// Drops a group's replicas before a schema change that they cannot follow. The wanted number is rebuilt afterwards.
pub fn drop_all_for_change(group: TableId) -> Result<(), Report> {
    drop_for_change(DroppedReplicas { group, partition: None, node: None })
}

/// Drops some replicas before a schema change, with a warning if they will not be rebuilt.
pub fn drop_for_change(dropped: DroppedReplicas) -> Result<(), Report> {
    const ANY: &str = "SELECT true FROM shardman.replicas AS r
                            JOIN shardman.sharded_table AS t ON t.rel OPERATOR(pg_catalog.=) r.rel::pg_catalog.oid
                       WHERE t.group_id OPERATOR(pg_catalog.=) $1 AND coalesce(r.pnum OPERATOR(pg_catalog.=) $2, true)
                         AND coalesce(r.node_id OPERATOR(pg_catalog.=) $3, true) LIMIT 1";
    let Some(level) = levels()?.get(&dropped.group).copied() else { return Ok(()) };
    if level == 0 && queries::look_up::<bool>(ANY, &local::arguments(&dropped))?.is_some() {
        ereport!(
            PgLogLevel::WARNING,
            PgSqlErrorCode::ERRCODE_WARNING,
            "replicas that were made by hand are dropped",
            "Only those that shardman.set_replevel() asks for are rebuilt after a change of their tables."
        );
    }
    drop_everywhere(dropped)
}

#[pg_extern(sql = false)]
fn list_replica_holders() -> TableIterator<'static, (name!(node_id, i32), name!(in_sync, Vec<i32>))>
{
    let replica_nodes = match log_client::ask(&Request::ReplicaNodes).or_raise() {
        Response::ReplicaNodes(replica_nodes) => replica_nodes,
        _ => log_client::unexpected_answer().raise(),
    };
    let ids = |of: ReplicaNodes| of.in_sync.into_iter().map(|node| node.0 as i32).collect();
    TableIterator::new(replica_nodes.into_iter().map(move |(node, _, of)| (node.0 as i32, ids(of))))
}
