//! Partitions that were lost because their node was removed from the cluster. They stay in the shard map, so that
//! statements which need their rows fail, until they are recreated empty.

use std::collections::BTreeMap;

use cluster::ddl::NodeCommand;
use cluster::rebalance::Relocation;
use cluster::sharding::MOVING_SCHEMA;
use cluster::{NodeId, PartitionNumber, TableId};
use pg::relation::printed_name;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use super::cutover::make_local;
use crate::catalog::own_work::OwnWork;
use crate::catalog::{ActingAs, move_partition, registry};
use crate::ddl::enforce_without_validation;
use crate::node::identity::my_identity;
use crate::partitions::lookup::leaves;
use crate::schema_change::{lock_ddl, send};
use crate::tables::{references, unique};
use crate::transfer::make_like_parent;

/// For a superuser: gives every lost partition of a table's colocation group to
/// a node. Returns how many there were.
#[pg_extern(sql = false)]
fn recreate_lost_partitions(rel: pg_sys::Oid) -> i32 {
    recreate_all(rel).or_raise()
}

fn recreate_all(rel: pg_sys::Oid) -> Result<i32, Report> {
    lock_ddl()?;
    let group = group_of(rel)?;
    let tables = registry()?.tables().to_vec();
    for table in &tables {
        // The table of a unique key is rebuilt from the rows, once these have all their partitions.
        if unique::tables_of_keys(table.rel)?.contains(&rel) {
            let count = lost_partitions(group)?.len();
            if count == 0 || !lost_partitions(table.group_id)?.is_empty() {
                return Ok(0);
            }
            return rebuild_keys(table.rel).map(|()| count as i32);
        }
    }
    let count = recreate(group)?;
    if count == 0 {
        return Ok(0);
    }
    for table in tables.iter().filter(|table| table.group_id == group) {
        rebuild_keys(table.rel)?;
        if references::has_cross_node_key(table.rel)? {
            warning!(
                "table {} has a foreign key between nodes, whose rows may have lost what they reference: run shardman.verify()",
                printed_name(table.rel)
            );
        }
    }
    Ok(count)
}

/// Rebuilds a table's unique keys from the remaining rows, after recreating the lost partitions of the keys' tables.
fn rebuild_keys(rel: pg_sys::Oid) -> Result<(), Report> {
    for kept_in in unique::tables_of_keys(rel)? {
        recreate(group_of(kept_in)?)?;
    }
    unique::rebuild(rel)
}

fn group_of(rel: pg_sys::Oid) -> Result<TableId, Report> {
    registry()?.table_of(rel).map(|table| table.group_id).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a sharded table", printed_name(rel)),
        )
        .hint("The tables with lost partitions are listed in shardman.lost_parts.")
    })
}

fn recreate(group: TableId) -> Result<i32, Report> {
    let lost = lost_partitions(group)?;
    for relocation in &lost {
        recreate_partition(relocation)?;
        send::send_to_all(&NodeCommand::RecreatePartition(*relocation))?;
    }
    Ok(i32::try_from(lost.len()).unwrap_or(i32::MAX))
}

/// The lost partitions of a group, each assigned to the node that holds the fewest partitions of the group.
fn lost_partitions(group: TableId) -> Result<Vec<Relocation>, Report> {
    let registry = registry()?;
    let active = registry.members().iter().filter(|member| member.is_active);
    let mut load: BTreeMap<NodeId, usize> = active.map(|member| (member.id, 0)).collect();
    let placement = registry.placement(group).unwrap_or_default();
    for node in placement {
        load.entry(*node).and_modify(|count| *count += 1);
    }
    let mut lost = Vec::new();
    for (number, &source) in (0u16..).zip(placement) {
        if registry.member(source).is_some() {
            continue;
        }
        let least = load.iter_mut().min_by_key(|(node, count)| (**count, **node));
        let Some((destination, count)) = least else { break };
        *count += 1;
        let (partition, destination) = (PartitionNumber(number), *destination);
        lost.push(Relocation {
            job: 0,
            group,
            partition,
            source,
            destination,
            stays: false,
            follows: None,
        });
    }
    Ok(lost)
}

/// This node's part in recreating one lost partition.
pub fn recreate_partition(relocation: &Relocation) -> Result<(), Report> {
    let _own_work = OwnWork::begin();
    let _acting = ActingAs::owner_of_the_catalogs();
    if my_identity()?.node_id == relocation.destination {
        let leaves = leaves(relocation)?;
        for leaf in &leaves {
            make_like_parent(leaf, MOVING_SCHEMA, "")?;
            make_local(leaf, MOVING_SCHEMA)?;
        }
        let partition = relocation.partition.0;
        leaves.iter().try_for_each(|leaf| enforce_without_validation(leaf.parent, partition))?;
    }
    move_partition(relocation)
}
