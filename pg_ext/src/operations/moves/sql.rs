//! The SQL-callable functions of moving.

use cluster::NodeId;
use cluster::jobs::{JobKind, RebalanceGoal};
use cluster::rebalance::PlannedMove;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use super::pins::check_nothing_is_pinned;
use super::rebalance_goal::{named_group, nodes_that_stay, plan_moves};
use crate::catalog::registry;
use crate::ddl::common::placement::check_pins;
use crate::jobs;
use crate::node::log_client::local_metadata;
use crate::partitions::lookup::{part_name, partition_of};
use crate::rpc::peers::active;

#[pg_extern(sql = false)]
fn move_part(
    part_name: Option<&str>,
    destination: Option<i32>,
    source: Option<i32>,
) -> Option<i64> {
    let (part_name, destination) = (part_name?, destination?);
    Some(submit_move(part_name, destination, source).or_raise())
}

fn submit_move(part_name: &str, destination: i32, source: Option<i32>) -> Result<i64, Report> {
    let (group, partition, at) = partition_of(part_name)?;
    let destination = active(&*registry()?, destination)?.id;
    if let Some(source) = source
        && NodeId(source.unsigned_abs()) != at
    {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("partition \"{part_name}\" is not on node {source}"),
        )
        .detail(format!("It is on node {at}.")));
    }
    if at == destination {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("partition \"{part_name}\" is on node {at} already"),
        )
        .hint("Choose another node. shardman.parts shows where each partition is."));
    }
    check_pins(group, partition, destination)?;
    let part_name = part_name.to_owned();
    let kind = JobKind::MovePartition { part_name, group, partition, source: at, destination };
    Ok(jobs::submit(kind)?.0 as i64)
}

#[pg_extern(sql = false)]
fn rebalance(relation: Option<&str>, by: Option<&str>) -> i64 {
    goal(relation, by).and_then(submit_rebalance).or_raise()
}

#[pg_extern(sql = false)]
fn drain_node(id: i32) -> i64 {
    let node = active(&registry().or_raise(), id).or_raise().id;
    // Refused now rather than by a job.
    nodes_that_stay(&without(node)).or_raise();
    drain(node).or_raise()
}

#[pg_extern(sql = false)]
fn drain_node_by(id: i32, promote: bool) -> i64 {
    if !promote {
        return drain_node(id);
    }
    let node = active(&registry().or_raise(), id).or_raise().id;
    check_nothing_is_pinned(node).or_raise();
    jobs::submit(JobKind::RelieveNode { node }).or_raise().0 as i64
}

/// Has all partitions of an active node moved to the others. Returns the job's id, for which this
/// transaction can wait: it does not write.
pub fn drain(node: NodeId) -> Result<i64, Report> {
    submit_rebalance(without(node))
}

fn without(node: NodeId) -> RebalanceGoal {
    RebalanceGoal { without: vec![node], ..RebalanceGoal::default() }
}

/// Brings partitions to a node that has joined.
pub fn rebalance_all() -> Result<i64, Report> {
    submit_rebalance(RebalanceGoal { evens_out: true, ..RebalanceGoal::default() })
}

fn goal(relation: Option<&str>, by: Option<&str>) -> Result<RebalanceGoal, Report> {
    let by_size = match by {
        None | Some("count") => false,
        Some("size") => true,
        Some(other) => {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
                format!("cannot rebalance by \"{other}\""),
            )
            .hint("Possible are \"count\" and \"size\"."));
        }
    };
    let group = relation.map(named_group).transpose()?;
    Ok(RebalanceGoal { group, by_size, evens_out: true, ..RebalanceGoal::default() })
}

fn submit_rebalance(goal: RebalanceGoal) -> Result<i64, Report> {
    submit_campaign(JobKind::Rebalance(goal))
}

/// Submits a job that moves several partitions. One at a time: two plans made of the same placement
/// would undo each other.
pub fn submit_campaign(kind: JobKind) -> Result<i64, Report> {
    let metadata = local_metadata()?;
    let is_one =
        |kind: &JobKind| matches!(kind, JobKind::Rebalance(_) | JobKind::PinPartition { .. });
    let other = metadata.jobs().all().find(|job| is_one(&job.kind) && !job.status.is_over());
    if let Some(other) = other {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            "the cluster is being rebalanced already",
        )
        .detail(format!("Job {} does it.", other.id))
        .hint("Wait for it with shardman.wait_cmd(), or stop it with shardman.cancel_cmd()."));
    }
    Ok(jobs::submit(kind)?.0 as i64)
}

#[pg_extern(sql = false)]
#[allow(clippy::type_complexity)]
fn rebalance_plan(
    relation: Option<&str>,
    by: Option<&str>,
) -> TableIterator<
    'static,
    (
        name!(part_name, String),
        name!(source, i32),
        name!(destination, i32),
        name!(bytes, i64),
        name!(reason, String),
    ),
> {
    let goal = goal(relation, by).or_raise();
    let mut rows = Vec::new();
    for one in plan_moves(&goal).or_raise() {
        let PlannedMove { group, partition, source, destination, bytes, .. } = one;
        let registry = registry().or_raise();
        let placement = registry.placement(group).unwrap_or_default();
        let held = |node: NodeId| placement.iter().filter(|at| **at == node).count();
        let reason = match goal.by_size {
            true => format!("node {source} holds more bytes than node {destination}"),
            false => format!(
                "node {source} holds {} partitions of the group, node {destination} holds {}",
                held(source),
                held(destination)
            ),
        };
        let name = part_name(group, partition).or_raise();
        rows.push((name, source.0 as i32, destination.0 as i32, bytes as i64, reason));
    }
    TableIterator::new(rows)
}
