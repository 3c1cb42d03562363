//! The nodes on which new partitions may be placed, given the pinned ones.

use std::cell::Cell;

use cluster::rebalance::{Pin, open_nodes};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::Report;
use pgrx::prelude::*;

use crate::catalog::{find_catalog, queries};
use crate::node::identity::my_identity;
use crate::partitions::lookup::part_name;

thread_local! {
    static ARE_HERE: Cell<bool> = const { Cell::new(false) };
}

/// All pinned partitions, by group and number.
pub fn pins() -> Result<Vec<Pin>, Report> {
    // The catalogue of an earlier release has no such table.
    if find_catalog(c"pinned_partition").is_none() {
        return Ok(Vec::new());
    }
    let found = queries::look_up_pinned::<Vec<i64>>(
        "SELECT array_agg(v ORDER BY p.group_id, p.pnum, u.place)
         FROM shardman.pinned_partition AS p
              CROSS JOIN LATERAL unnest(
                  ARRAY[p.group_id, p.pnum, p.node_id, p.is_alone::integer]) WITH ORDINALITY AS u(v, place)",
        &[],
    )?;
    let found = found.unwrap_or_default();
    let (found, _) = found.as_chunks::<4>();
    let pin = |[group, partition, node, is_alone]: &[i64; 4]| Pin {
        group: TableId(*group as u64),
        partition: PartitionNumber(*partition as u16),
        node: NodeId(*node as u32),
        is_alone: *is_alone != 0,
    };
    Ok(found.iter().map(pin).collect())
}

/// While alive, the partitions of new tables are created on this node. Held only in guarded code, so that an error
/// drops it.
pub struct NewPartitionsHere(());

impl NewPartitionsHere {
    /// Begins placing new partitions on this node.
    pub fn begin() -> Self {
        ARE_HERE.set(true);
        NewPartitionsHere(())
    }
}

impl Drop for NewPartitionsHere {
    fn drop(&mut self) {
        ARE_HERE.set(false);
    }
}

/// The subset of `nodes` that accepts new partitions.
pub fn nodes_for_new_partitions(nodes: Vec<NodeId>) -> Result<Vec<NodeId>, Report> {
    if ARE_HERE.get() {
        return Ok(vec![my_identity()?.node_id]);
    }
    Ok(open_nodes(&pins()?, &nodes))
}

/// Refuses to move a partition away from where it is pinned, or to a node reserved for pinned partitions.
pub fn check_pins(
    group: TableId,
    partition: PartitionNumber,
    destination: NodeId,
) -> Result<(), Report> {
    let pins = pins()?;
    let pin = pins.iter().find(|pin| (pin.group, pin.partition) == (group, partition));
    let cannot = |detail: String| {
        let name = part_name(group, partition)?;
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot move partition \"{name}\" to node {destination}"),
        )
        .detail(detail)
        .hint("Look at shardman.pins; shardman.unpin() lets a partition go."))
    };
    match pin {
        Some(pin) if pin.node == destination => Ok(()),
        Some(pin) => cannot(format!("It is pinned to node {}.", pin.node)),
        None if pins.iter().any(|pin| pin.is_alone && pin.node == destination) => {
            cannot("That node is for pinned partitions alone.".to_owned())
        }
        None => Ok(()),
    }
}

/// The error if no node can take a new partition.
pub fn no_active_node() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the cluster has no active node",
    )
    .hint("Look at shardman.nodes and at the server log.")
}
