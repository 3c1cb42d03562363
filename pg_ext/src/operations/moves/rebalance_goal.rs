//! Plans the moves that reach the goal of a rebalancing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cluster::jobs::RebalanceGoal;
use cluster::rebalance::{Balance, Group, PlannedMove, owed_to_pins, plan_around};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::wait::WaitEvent;
use pg::{Report, wait};
use pgrx::prelude::*;
use serde::Deserialize;

use super::pins::check_nothing_is_pinned;
use crate::catalog::{self, queries, registry};
use crate::ddl::common::placement::pins;
use crate::rpc::observers::Observers;
use crate::timeouts::{
    SHARD_MAP_AGREEMENT_POLL_INTERVAL, SHARD_MAP_AGREEMENT_TIMEOUT, STATUS_QUERY_TIMEOUT,
};

/// A node's answer to `shardman.local_part_sizes()`.
#[derive(Deserialize)]
struct LocalParts {
    /// A digest of its shard map.
    map: String,
    /// Group, partition and bytes of what it has. A partition has no size if it was moved or dropped
    /// while the node was answering.
    sizes: Vec<(u64, u16, Option<u64>)>,
}

/// Plans moves from the current placement. The default goal only satisfies the pins. Needs a transaction.
pub fn plan_moves(wanted: &RebalanceGoal) -> Result<Vec<PlannedMove>, Report> {
    let sizes = sizes()?;
    catalog::forget_registry();
    let stay = nodes_that_stay(wanted)?;
    let registry = registry()?;
    let groups: BTreeSet<_> = match wanted.group {
        Some(group) => [group].into(),
        None => registry.tables().iter().map(|table| table.group_id).collect(),
    };
    let groups: Vec<Group> = groups
        .into_iter()
        .map(|id| {
            let placement = registry.placement(id).unwrap_or_default();
            let partitions = (0u16..).zip(placement).map(|(number, node)| {
                (*node, sizes.get(&(id, PartitionNumber(number))).copied().unwrap_or(0))
            });
            Group { id, partitions: partitions.collect() }
        })
        .collect();
    let balance = if wanted.by_size { Balance::Size } else { Balance::Count };
    let pins = pins()?;
    let moves = plan_around(&pins, &groups, &stay, balance);
    Ok(if *wanted == RebalanceGoal::default() {
        owed_to_pins(&pins, moves)
    } else if wanted.evens_out {
        moves
    } else {
        // Move only the partitions that have to leave their nodes.
        moves.into_iter().filter(|one| wanted.without.contains(&one.source)).collect()
    })
}

/// The nodes that are to hold the partitions; an error if what is wanted is impossible. Unlike a plan,
/// this assigns no transaction id.
pub fn nodes_that_stay(wanted: &RebalanceGoal) -> Result<Vec<NodeId>, Report> {
    wanted.without.iter().try_for_each(|node| check_nothing_is_pinned(*node))?;
    let stay: Vec<NodeId> = registry()?
        .members()
        .iter()
        .filter(|member| member.is_active && !wanted.without.contains(&member.id))
        .map(|member| member.id)
        .collect();
    if stay.is_empty() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "there is no node that could take the partitions",
        )
        .hint("At least one active node must remain. Check the states in shardman.nodes, or add a node with shardman.add_node()."));
    }
    Ok(stay)
}

/// The size in bytes of each partition of each group, with indexes, once all nodes have the same shard map. A node that
/// has not applied the last move would have a partition planned from its former place, or left out.
fn sizes() -> Result<BTreeMap<(TableId, PartitionNumber), u64>, Report> {
    let mut nodes = Observers::default();
    let deadline = Instant::now() + SHARD_MAP_AGREEMENT_TIMEOUT;
    loop {
        let sql = "SELECT shardman.local_part_sizes()::pg_catalog.text";
        let all = nodes.ask::<LocalParts>(sql, STATUS_QUERY_TIMEOUT)?;
        if let Some(last_error) = all.errors.first() {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
                "could not learn the sizes of all partitions",
            )
            .detail(last_error.clone()));
        }
        // A joining node has no partitions, and its shard map is incomplete.
        let registry = registry()?;
        let is_active = |node: NodeId| registry.member(node).is_some_and(|member| member.is_active);
        let answers = all.answers.iter().filter(|(node, _)| is_active(*node));
        let answers: Vec<_> = answers.map(|(_, answer)| answer).collect();
        let sizes = answers.iter().flat_map(|answer| &answer.sizes);
        let sizes = sizes.map(|&(group, partition, bytes)| {
            Some(((TableId(group), PartitionNumber(partition)), bytes?))
        });
        // An answer that lacks a size has an outdated shard map, too.
        if let Some(sizes) = sizes.collect()
            && answers.windows(2).all(|pair| pair[0].map == pair[1].map)
        {
            return Ok(sizes);
        }
        if Instant::now() > deadline {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                "the nodes do not agree on where partitions are",
            )
            .detail("A partition has moved, and not every node has heard of it.")
            .hint("Try again in a moment."));
        }
        wait::pause(WaitEvent::CatalogUpdate, SHARD_MAP_AGREEMENT_POLL_INTERVAL);
    }
}

/// The colocation group of the sharded table that a user names.
pub fn named_group(relation: &str) -> Result<TableId, Report> {
    let sql = "SELECT $1::pg_catalog.regclass::pg_catalog.oid";
    let rel = queries::select_one::<pg_sys::Oid>(sql, &[relation.into()])?;
    let registry = registry()?;
    let table = rel.and_then(|rel| registry.table_of(rel));
    table.map(|table| table.group_id).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("\"{relation}\" is not a sharded table"),
        )
        .hint("Look at shardman.sharded_tables.")
    })
}
