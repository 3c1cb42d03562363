//! The replicas that a partition has from the cutover of its move on. All of this runs in the cutover's transaction.

use cluster::NodeId;
use cluster::rebalance::{NewReplicas, Relocation};
use pg::Report;
use pgrx::prelude::*;

use super::{expected, local, publisher, schema};
use crate::partitions::lookup::leaves;
use crate::transfer::ensure_replica_identity;

/// This node's part, after the former replicas were dropped: the destination publishes the partition, and a replica
/// node makes its copy a replica.
pub fn begin_after_move(
    relocation: &Relocation,
    replicas: &NewReplicas,
    me: NodeId,
) -> Result<(), Report> {
    if me == relocation.destination {
        leaves(relocation)?.iter().try_for_each(ensure_replica_identity)?;
        let usable = publisher::streams()?;
        for (node, name) in &replicas.streams {
            if usable.iter().all(|(it, _)| it != name) {
                return Err(does_not_follow(*node, relocation));
            }
            publisher::add(relocation, name)?;
        }
    } else if replicas.streams.iter().any(|(node, _)| *node == me) {
        if !expected::lock(relocation)? {
            return Err(does_not_follow(me, relocation));
        }
        // The destination may commit first, and send rows before the replica is visible here.
        schema::lock_group(relocation.group)?;
        let replica = relocation.replica_on(me);
        local::adopt(&replica, replicas.since)?;
        local::mark_complete(&replica)?;
    }
    Ok(())
}

/// The error of a cutover that would leave the partition without its replica on `node`.
pub fn does_not_follow(node: NodeId, relocation: &Relocation) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("node {node} is not in sync with node {}", relocation.destination),
    )
    .detail("It is to have a replica of the partition that moves there.")
    .hint("The job tries again by itself. The logs of both servers show what keeps the stream from getting in sync.")
}
