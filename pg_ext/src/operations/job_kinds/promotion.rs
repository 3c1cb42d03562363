//! The steps that a failover and a planned switchover to replicas have in common.

use std::time::Duration;

use cluster::ddl::NodeCommand;
use cluster::rebalance::Relocation;
use cluster::recovery::Replica;
use cluster::sharding::{DecisionCopy, Place, Replicated, promotions_after_loss};
use cluster::txn::Incarnation;
use cluster::{NodeId, PartitionNumber, TableId, TokenId};
use pg::Report;
use pgrx::PgSqlErrorCode;

use crate::catalog::{Member, registry};
use crate::jobs::is_transient;
use crate::operations::moves::apply_promotion;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::peers;
use crate::rpc::query::{RemoteQuery, Reply};
use crate::schema_change::send;
use crate::timeouts::REPLICA_SURVEY_TIMEOUT;

/// The complete replicas that `node` has of `source`'s partitions; `None` if it is down or does not
/// answer.
pub fn replicas_on(node: NodeId, source: NodeId) -> Result<Option<Vec<Replica>>, Report> {
    let sql =
        "SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_array(group_id, pnum)), '[]')
         FROM shardman.held_replica WHERE is_complete AND source OPERATOR(pg_catalog.=) $1";
    ask_about(node, sql, source)?.map(|answer| read_replicas(&answer, node)).transpose()
}

/// What `node` has of the commit decisions of `source`; `None` if it is down or does not answer.
pub fn decisions_on(node: NodeId, source: NodeId) -> Result<Option<DecisionCopy>, Report> {
    let sql =
        "SELECT EXISTS (SELECT FROM shardman.held_replica WHERE source OPERATOR(pg_catalog.=) $1)
                   OR EXISTS (SELECT FROM shardman.move WHERE destination OPERATOR(pg_catalog.=) $1
                                AND pg_catalog.cardinality(replica_nodes) OPERATOR(pg_catalog.>) 0)
               FROM shardman.copied_decisions WHERE node_id OPERATOR(pg_catalog.=) $1";
    let answer = match ask_about(node, sql, source) {
        // The node has yet to get the catalogue that records copies.
        Err(report) if report.code == PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE => {
            return Ok(Some(DecisionCopy::Missing));
        }
        answer => answer?,
    };
    let copy = |with_replica| match with_replica {
        None => DecisionCopy::Missing,
        Some(false) => DecisionCopy::Complete,
        Some(true) => DecisionCopy::WithReplica,
    };
    answer.map(|answer| answer.optional().map(copy)).transpose()
}

/// Runs a query about `source` on `node`; `None` if that is down or does not answer.
fn ask_about(node: NodeId, sql: &str, source: NodeId) -> Result<Option<Reply>, Report> {
    let member = registry()?.member(node).filter(|member| member.is_active).cloned();
    let Some(member) = member else { return Ok(None) };
    let session = AutonomousConnection::to_member(&member, REPLICA_SURVEY_TIMEOUT);
    match session
        .and_then(|session| session.if_recognised(&member)?.ask(RemoteQuery::new(sql, &[&source])))
    {
        Err(report) if is_transient(&report) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Whether a node has committed its part of a schema change.
pub fn has_committed(member: &Member, change: TokenId, timeout: Duration) -> Result<bool, Report> {
    let sql = "SELECT EXISTS (SELECT FROM shardman.ddl_done WHERE token = $1)";
    let mut session = AutonomousConnection::to_member(member, timeout)?;
    session.ask(RemoteQuery::new(sql, &[&change.0]))?.one()
}

/// Has `node` apply the last changes of `source`, and returns its complete replicas. `lost` is the
/// incarnation in which the source has failed, or `None` for a planned switchover.
pub fn finish_on(
    node: NodeId,
    source: NodeId,
    lost: Option<Incarnation>,
) -> Result<Vec<Replica>, Report> {
    let member = registry()?.member(node).cloned().ok_or_else(|| peers::no_such_node(node))?;
    let incarnation = lost.map_or(0, |incarnation| incarnation.0);
    let mut session = AutonomousConnection::to_member(&member, None)?;
    read_replicas(&session.call("finish_replicas", &[&source, &incarnation])?, node)
}

/// For a planned switchover: has the active ones of `nodes` apply what they have received of `source`,
/// and returns their complete replicas, each with its node.
pub fn finish(source: NodeId, nodes: &[NodeId]) -> Result<Vec<(Replica, NodeId)>, Report> {
    let mut replicas = Vec::new();
    for node in nodes {
        if registry()?.member(*node).is_some_and(|member| member.is_active) {
            replicas.extend(finish_on(*node, source, None)?.into_iter().map(|it| (it, *node)));
        }
    }
    Ok(replicas)
}

fn read_replicas(answer: &Reply, node: NodeId) -> Result<Vec<Replica>, Report> {
    let message = format!("could not read which replicas node {node} has");
    let held: Vec<(u64, u16)> = answer.json_or(message)?;
    Ok(held.into_iter().map(|(group, number)| (TableId(group), PartitionNumber(number))).collect())
}

/// All partitions of the cluster, each with its nodes among `replicas`. `wanted` is left at 0.
pub fn partitions_of(replicas: &[(Replica, NodeId)]) -> Result<Vec<Replicated>, Report> {
    let registry = registry()?;
    let mut groups: Vec<_> = registry.tables().iter().map(|table| table.group_id).collect();
    groups.sort_unstable();
    groups.dedup();
    let mut all = Vec::new();
    for group in groups {
        let placement = registry.placement(group).unwrap_or_default();
        for (number, node) in (0u16..).zip(placement) {
            let partition = PartitionNumber(number);
            let of_it = replicas.iter().filter(|(replica, _)| *replica == (group, partition));
            let replicas = of_it.map(|(_, node)| *node).collect();
            all.push(Replicated { group, partition, node: *node, replicas, wanted: 0 });
        }
    }
    Ok(all)
}

/// For a planned switchover: the replica to promote for each partition of `source`.
pub fn choose(source: NodeId, replicas: &[(Replica, NodeId)]) -> Result<Vec<Relocation>, Report> {
    let active = registry()?.active_nodes();
    Ok(promotions_after_loss(&partitions_of(replicas)?, source, &active)
        .into_iter()
        .map(relocation)
        .collect())
}

/// The promotion of a replica in the form that nodes send each other.
pub fn relocation(Place { group, partition, source, destination }: Place) -> Relocation {
    Relocation { job: 0, group, partition, source, destination, stays: false, follows: None }
}

/// Promotes the chosen replicas on all nodes. The current transaction must hold the DDL lock.
pub fn promote(chosen: &[Relocation]) -> Result<(), Report> {
    chosen.iter().try_for_each(|relocation| {
        send::send_to_all_while(&NodeCommand::PromoteReplica(*relocation), || {
            apply_promotion(relocation)
        })
    })
}
