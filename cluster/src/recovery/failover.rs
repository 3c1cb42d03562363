//! The steps of a failover to replicas: plan, fence, outcome and promotion.

use super::outcome::{RECORDS_OUTCOMES, step_of};
use super::server::Log;
use crate::ddl_log::{DdlCommand, DdlPosition};
use crate::metadata::{Metadata, MetadataCommand, ReplicaCommand};
use crate::sharding::{
    DecisionCopy, FailoverPlan, Place, Replicated, Survey, plan_failover, plan_without_partitions,
};
use crate::txn::Incarnation;
use crate::{NodeId, PartitionNumber, TableId, TokenId};

/// A complete replica of a partition of a colocation group.
pub type Replica = (TableId, PartitionNumber);

/// The steps that the driver of a failover takes on other nodes.
pub trait FailoverDriver: Log {
    /// The last schema change that the driver's shard map shows from now on.
    async fn applied_position(&mut self) -> Result<DdlPosition, Self::Error>;
    /// The partitions of a node that may have replicas, each with the number that it needs and none listed.
    async fn partitions_of(&mut self, node: NodeId) -> Result<Vec<Replicated>, Self::Error>;
    /// Whether a node has any partition, also of a table without replicas.
    async fn has_partitions(&mut self, node: NodeId) -> Result<bool, Self::Error>;
    /// What `node` has of the commit decisions of `failed`; `None` if it is down or does not answer.
    async fn decisions_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<DecisionCopy>, Self::Error>;
    /// The replicas that `node` has of the partitions of `failed`; `None` if it is down or does not answer.
    async fn replicas_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<Vec<Replica>>, Self::Error>;
    /// Has `node` end the stream from `failed`, apply its last changes, [record the outcome](super::record_outcome) and
    /// finish the parts that were [prepared there](super::decided_elsewhere). Returns the replicas that are undamaged.
    async fn finish_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
        incarnation: Option<Incarnation>,
    ) -> Result<Vec<Replica>, Self::Error>;
    /// Whether one of the active nodes that answer has committed its part of a schema change.
    async fn has_any_committed(&mut self, change: TokenId) -> Result<bool, Self::Error>;
    /// Runs `work` in a transaction with the DDL lock, in which no replica or partition changes its place otherwise.
    async fn with_ddl_lock<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Self) -> Result<T, Self::Error>,
    ) -> Result<T, Self::Error>;
    /// Promotes replicas on all nodes; the caller holds the DDL lock unless there are none. Returns how many partitions
    /// stay on `failed`.
    async fn promote(&mut self, failed: NodeId, replicas: &[Place]) -> Result<usize, Self::Error>;
}

/// How far an attempt has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The failover is over, except for what the text says.
    Over(String),
    /// Nothing can be done until this has happened.
    Waiting(String),
}

/// Takes the steps of a node's failover, from wherever an earlier attempt has ended. Each turn of the loop goes one step
/// further, or finds that the situation has changed.
pub async fn fail_over<D: FailoverDriver>(
    driver: &mut D,
    node: NodeId,
) -> Result<Progress, D::Error> {
    let mut damaged = Vec::new();
    loop {
        let metadata = driver.confirmed_metadata().await?;
        // A step is refused if the situation has changed, as the next turn shows.
        let step = |command| step_of(&metadata, node, command);
        if !metadata.is_failing_over(node) && !metadata.needs_failover(node) {
            let reason = format!("node {node} is back, or has no replicas in sync any more");
            return Ok(Progress::Over(reason));
        }
        // Until the node is fenced it can return, which ends all of these waits.
        if let Some((_, change)) = metadata.ddl().pending().filter(|(_, it)| it.coordinator == node)
        {
            // The second phase begins only when the coordinator and its followers have the commit.
            let token = change.entry.token;
            if driver.has_any_committed(token).await? {
                let settle = DdlCommand::Settle { token, by: node, is_committed: true };
                if driver.propose(MetadataCommand::Ddl(settle)).await? {
                    continue;
                }
            }
            return Ok(Progress::Waiting(format!(
                "waits for node {node}: only it knows whether its last schema change was committed"
            )));
        }
        // An old shard map may lack a partition that has no replica yet, whose commits an outcome would divide.
        if metadata.failover_outcome(node).is_none()
            && driver.applied_position().await? < metadata.ddl().last_settled()
        {
            return Ok(Progress::Waiting(
                "waits for its driver to apply the last schema changes".into(),
            ));
        }
        let planned = plan(driver, &metadata, node, &damaged).await?;
        if let Some(reason) = reason_to_wait(&metadata, node, &planned) {
            // The node's return ends every wait, also that of a replica node which in turn waits for this node.
            if metadata.is_failing_over(node)
                && metadata.failover_outcome(node).is_none()
                && metadata.version() >= RECORDS_OUTCOMES
            {
                driver.propose(step(ReplicaCommand::LiftFence)).await?;
            }
            return Ok(Progress::Waiting(reason));
        }
        if !metadata.is_failing_over(node) {
            // Until this entry the node could change the list of replicas in sync, so plan again.
            driver.propose(step(ReplicaCommand::BeginTakeover)).await?;
        } else if let Some(replica_node) = finish(driver, &metadata, node, &planned).await? {
            damaged.push(replica_node);
        } else if let Some(left) = promote(driver, &metadata, node, &planned, &damaged).await?
            && driver.propose(step(ReplicaCommand::EndTakeover)).await?
        {
            return Ok(Progress::Over(match left {
                0 => String::new(),
                _ => {
                    format!("{left} partitions without a replica in sync are still on node {node}")
                }
            }));
        }
    }
}

/// Asks the in-sync replica nodes what they hold, except those whose replicas are `damaged`.
async fn plan<D: FailoverDriver>(
    driver: &mut D,
    metadata: &Metadata,
    failed: NodeId,
    damaged: &[NodeId],
) -> Result<FailoverPlan, D::Error> {
    let mut in_sync = metadata.in_sync_replica_nodes(failed);
    in_sync.retain(|node| !damaged.contains(node) && !metadata.is_given_up(*node));
    // Such a node was down when the target was chosen. A partition without a replica may have arrived since, by another
    // failover, and waiting for that node on its account would never end.
    in_sync.retain(|node| !metadata.failover_depends_on(*node, failed));
    if metadata.version() >= RECORDS_OUTCOMES
        && metadata.failover_outcome(failed).is_none()
        && !driver.has_partitions(failed).await?
    {
        let mut followers = Vec::new();
        for node in in_sync {
            followers.push((node, driver.decisions_on(node, failed).await?));
        }
        return Ok(plan_without_partitions(&followers));
    }
    let (mut partitions, mut unreachable) = (driver.partitions_of(failed).await?, Vec::new());
    for node in in_sync {
        let Some(held) = driver.replicas_on(node, failed).await? else {
            unreachable.push(node);
            continue;
        };
        let replicated =
            partitions.iter_mut().filter(|it| held.contains(&(it.group, it.partition)));
        replicated.for_each(|partition| partition.replicas.push(node));
    }
    Ok(plan_failover(&Survey {
        partitions: &partitions,
        unreachable: &unreachable,
        recorded_target: metadata.failover_outcome(failed).map(|outcome| outcome.target),
        is_forced: metadata.forced_removal(failed).is_some(),
    }))
}

fn reason_to_wait(metadata: &Metadata, node: NodeId, plan: &FailoverPlan) -> Option<String> {
    let list = |nodes: &[NodeId]| {
        nodes.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")
    };
    let target = metadata.failover_outcome(node).map(|outcome| outcome.target);
    let with_standby = target.filter(|target| metadata.has_standby_in_sync(*target));
    match plan {
        FailoverPlan::NothingToPromote | FailoverPlan::Promote { .. } => None,
        FailoverPlan::WaitForReplicaNodes(nodes)
            if Some(&nodes[..]) == with_standby.as_ref().map(std::slice::from_ref) =>
        {
            Some(format!(
                "waits for replicas of node {node} on {}, whose standby is not promoted meanwhile; start the server there, or give these replicas up with shardman.cancel_cmd()",
                list(nodes)
            ))
        }
        FailoverPlan::WaitForReplicaNodes(nodes) => Some(format!(
            "waits for replicas of node {node} on {}; start the server there, or see in its log why it refuses connections; if it is lost for good, give it up with shardman.rm_node(force => true)",
            list(nodes)
        )),
        FailoverPlan::WaitForOperator(nodes) => Some(format!(
            "waits for node {node}: its replicas on {} may have only a part of its last commits; shardman.rm_node({node}, force => true) promotes them anyway",
            list(nodes)
        )),
    }
}

/// Has the chosen replica nodes apply the last changes. The target goes first, because it records
/// the outcome of the failed node's transactions. Returns a node whose replicas turn out damaged
/// or incomplete.
///
/// This comes before the DDL lock, whose holder may wait for a transaction in doubt.
async fn finish<D: FailoverDriver>(
    driver: &mut D,
    metadata: &Metadata,
    failed: NodeId,
    plan: &FailoverPlan,
) -> Result<Option<NodeId>, D::Error> {
    let FailoverPlan::Promote { target, promotions } = plan else { return Ok(None) };
    if promotions.is_empty() {
        driver.finish_on(*target, failed, metadata.incarnation_of(failed)).await?;
        let is_recorded = driver.confirmed_metadata().await?.failover_outcome(failed).is_some();
        return Ok((!is_recorded).then_some(*target));
    }
    let mut nodes: Vec<_> = promotions.iter().map(|place| place.destination).collect();
    nodes.sort_unstable_by_key(|node| (node != target, *node));
    nodes.dedup();
    for node in nodes {
        let complete = driver.finish_on(node, failed, metadata.incarnation_of(failed)).await?;
        let mut promoted = promotions.iter().filter(|it| it.destination == node);
        if !promoted.all(|it| complete.contains(&(it.group, it.partition))) {
            return Ok(Some(node));
        }
    }
    Ok(None)
}

/// Carries the plan out and returns how many partitions stay on the failed node; `None` if the plan is outdated.
async fn promote<D: FailoverDriver>(
    driver: &mut D,
    metadata: &Metadata,
    failed: NodeId,
    planned: &FailoverPlan,
    damaged: &[NodeId],
) -> Result<Option<usize>, D::Error> {
    // Without an outcome, the DDL lock may wait for a transaction that only the fenced node can end. It is needed only
    // while a schema change is under way, which may add a replica.
    let is_final = metadata.failover_outcome(failed).is_none()
        && metadata.ddl().token().is_none()
        && metadata.ddl().pending().is_none();
    let promotions: &[Place] = match planned {
        FailoverPlan::Promote { promotions, .. } => promotions,
        _ if is_final => return driver.promote(failed, &[]).await.map(Some),
        _ => &[],
    };
    let work = async |driver: &mut D| {
        let metadata = driver.confirmed_metadata().await?;
        if !metadata.is_failing_over(failed)
            || plan(driver, &metadata, failed, damaged).await? != *planned
        {
            return Ok(None);
        }
        driver.promote(failed, promotions).await.map(Some)
    };
    driver.with_ddl_lock(work).await
}
