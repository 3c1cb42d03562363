//! Failover: promoting the replicas of a node that is down.
//!
//! The job does not fail. Ending a failover makes the replicas count as out of sync, and they may be all
//! that is left of the node's partitions.

use std::collections::{BTreeMap, BTreeSet};

use cluster::metadata::{Metadata, MetadataCommand, Outcome, ReplicaCommand};
use cluster::redistribution::job_of_schema;
use cluster::sharding::{
    FailoverPlan, PROMOTION_LOCK_TIMEOUT, Place, Replicated, Survey, plan_failover,
};
use cluster::{NodeId, TableId};
use fdw::session;
use pg::wait::WaitEvent;
use pg::{Report, query, transaction, wait};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::promotion::{finish_on, partitions_of, promote, relocation, replicas_on};
use crate::catalog::ActingAs;
use crate::catalog::replica_levels::levels;
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::submit::wait_until_applied;
use crate::jobs::{self, errors};
use crate::node::log_client::{self, confirmed_metadata};
use crate::schema_change::{self, lock_ddl};
use crate::timeouts::{FAILOVER_POLL_INTERVAL, FAILOVER_RETRY_INTERVAL};
use crate::txn::recovery::evict_blockers;

/// The job that fails over a node that is down.
pub struct ReplaceNode {
    pub node: NodeId,
}

/// How far an attempt has come.
enum Progress {
    /// The job is done, except for what the text says.
    Over(String),
    /// Nothing can be done until this has happened.
    Waiting(String),
}

impl Kind for ReplaceNode {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let (message, pause) = match transaction::catching_errors(|| self.attempt()) {
            Ok(Progress::Over(left_out)) => return Ok(Next::Finished(left_out)),
            Ok(Progress::Waiting(reason)) => (reason, FAILOVER_POLL_INTERVAL),
            Err(report) if jobs::is_transient(&report) => return Err(report),
            Err(report) => (errors::line(&report), FAILOVER_RETRY_INTERVAL),
        };
        if driving.job().message != message {
            log!("shardman: failover of node {}: {message}", self.node);
        }
        driving.set_message(&message)?;
        wait::pause(WaitEvent::Job, pause);
        Ok(Next::Again)
    }

    /// Lets the node return. Replicas that the failover has not touched stay in sync.
    fn clean_up(&self, _: &mut JobDriver) -> Result<Next, Report> {
        if confirmed_metadata()?.is_failing_over(self.node) {
            self.propose(ReplicaCommand::EndTakeover)?;
        }
        Ok(Next::Finished(String::new()))
    }
}

impl ReplaceNode {
    /// Each turn of the loop goes one step further, or finds that the situation has changed.
    fn attempt(&self) -> Result<Progress, Report> {
        let node = self.node;
        let mut damaged = Vec::new();
        loop {
            let metadata = confirmed_metadata()?;
            if !metadata.is_failing_over(node) && !metadata.needs_failover(node) {
                let reason = format!("node {node} is back, or has no replicas in sync any more");
                return Ok(Progress::Over(reason));
            }
            // Until the node is fenced it can return, which ends all of these waits.
            if metadata.ddl().pending().is_some_and(|(_, change)| change.coordinator == node) {
                return Ok(Progress::Waiting(format!(
                    "waits for node {node}: only it knows whether its last schema change was committed"
                )));
            }
            let plan = transaction::in_transaction(|| self.plan(&metadata, &damaged))?;
            if let Some(reason) = self.reason_to_wait(&plan) {
                return Ok(Progress::Waiting(reason));
            }
            if !metadata.is_failing_over(node) {
                // Until this entry the node could change the list of replicas in sync, so plan again.
                self.propose(ReplicaCommand::BeginTakeover)?;
            } else if let Some(replica_node) = self.finish(&metadata, &plan)? {
                damaged.push(replica_node);
            } else if let Some(left) =
                transaction::in_transaction(|| self.promote(&plan, &damaged))?
            {
                self.propose(ReplicaCommand::EndTakeover)?;
                return Ok(Progress::Over(match left {
                    0 => String::new(),
                    _ => format!(
                        "{left} partitions without a replica in sync are still on node {node}"
                    ),
                }));
            }
        }
    }

    /// Asks the in-sync replica nodes what they hold, except those whose replicas are `damaged`.
    fn plan(&self, metadata: &Metadata, damaged: &[NodeId]) -> Result<FailoverPlan, Report> {
        let (mut replicas, mut unreachable) = (Vec::new(), Vec::new());
        let in_sync = metadata.in_sync_replica_nodes(self.node).into_iter();
        for node in in_sync.filter(|node| !damaged.contains(node) && !metadata.is_given_up(*node)) {
            match replicas_on(node, self.node)? {
                Some(held) => replicas.extend(held),
                None => unreachable.push(node),
            }
        }
        let levels = levels_in_use()?;
        let partitions = partitions_of(&replicas)?.into_iter().filter(|it| it.node == self.node);
        let partitions: Vec<_> = partitions
            .filter_map(|it| Some(Replicated { wanted: *levels.get(&it.group)?, ..it }))
            .collect();
        Ok(plan_failover(&Survey {
            partitions: &partitions,
            unreachable: &unreachable,
            recorded_target: metadata.failover_outcome(self.node).map(|outcome| outcome.target),
            is_forced: metadata.forced_removal(self.node).is_some(),
        }))
    }

    fn reason_to_wait(&self, plan: &FailoverPlan) -> Option<String> {
        let node = self.node;
        let list = |nodes: &[NodeId]| {
            nodes.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")
        };
        match plan {
            FailoverPlan::NothingToPromote | FailoverPlan::Promote { .. } => None,
            FailoverPlan::WaitForReplicaNodes(nodes) => Some(format!(
                "waits for replicas of node {node} on {}; start the server there, or give it up with shardman.rm_node(force => true)",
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
    fn finish(&self, metadata: &Metadata, plan: &FailoverPlan) -> Result<Option<NodeId>, Report> {
        let FailoverPlan::Promote { target, promotions } = plan else { return Ok(None) };
        let mut nodes: Vec<_> = promotions.iter().map(|place| place.destination).collect();
        nodes.sort_unstable_by_key(|node| (node != target, *node));
        nodes.dedup();
        for node in nodes {
            match transaction::in_transaction(|| {
                finish_on(node, self.node, metadata.incarnation_of(self.node))
            }) {
                Err(report) if report.code == PgSqlErrorCode::ERRCODE_DATA_CORRUPTED => {
                    let reason = errors::line(&report);
                    warning!("shardman: the replicas on node {node} are not promoted: {reason}");
                    return Ok(Some(node));
                }
                Err(report) => return Err(report),
                Ok(complete) => {
                    let is_complete =
                        |it: &Place| complete.contains(&(it.group.0, it.partition.0, node));
                    if !promotions.iter().filter(|it| it.destination == node).all(is_complete) {
                        return Ok(Some(node));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Carries the plan out and returns how many partitions stay on the failed node; `None` if the plan
    /// is outdated.
    fn promote(&self, plan: &FailoverPlan, damaged: &[NodeId]) -> Result<Option<usize>, Report> {
        evict_blockers()?;
        lock_ddl()?;
        // With the DDL lock no replica or partition changes its place.
        let metadata = confirmed_metadata()?;
        if !metadata.is_failing_over(self.node) || self.plan(&metadata, damaged)? != *plan {
            return Ok(None);
        }
        let promotions: &[Place] = match plan {
            FailoverPlan::Promote { promotions, .. } => promotions,
            _ => &[],
        };
        let on_node = partitions_of(&[])?.iter().filter(|it| it.node == self.node).count();
        if !promotions.is_empty() {
            limit_lock_waits()?;
            let chosen: Vec<_> = promotions.iter().copied().map(relocation).collect();
            promote(&chosen)?;
            log!("shardman: promoting {} replicas of node {}", chosen.len(), self.node);
        }
        Ok(Some(on_node - promotions.len()))
    }

    /// Proposes a step of the failover. A refusal means that the node has returned or was removed, as the next check
    /// shows.
    fn propose(&self, command: ReplicaCommand) -> Result<(), Report> {
        let command = MetadataCommand::Replicas { node: self.node, command };
        match log_client::ask(&Request::Propose(command))? {
            Response::Proposed { index, outcome: Outcome::Applied } => wait_until_applied(index),
            Response::Proposed { .. } => Ok(()),
            _ => Err(log_client::unexpected_answer()),
        }
    }
}

/// The number of replicas that each group needs for a failover. The new tables of a redistribution, and those of their
/// unique keys, need none: no client's transaction writes them.
fn levels_in_use() -> Result<BTreeMap<TableId, u16>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let schemas = query::select::<(i64, String)>(
        "SELECT DISTINCT t.group_id, coalesce(keyed.relnamespace, c.relnamespace)::regnamespace::text
         FROM shardman.sharded_table AS t JOIN pg_class AS c ON c.oid = t.rel
              LEFT JOIN shardman.unique_keys AS k ON k.kept_in = c.relname AND c.relnamespace = 'shardman_unique'::regnamespace
              LEFT JOIN pg_class AS keyed ON keyed.oid = k.rel",
        &[],
    )?;
    let in_use = schemas.iter().filter(|(_, schema)| job_of_schema(schema).is_none());
    let in_use: BTreeSet<_> = in_use.map(|(group, _)| TableId(*group as u64)).collect();
    let needed = |(group, level)| (group, if in_use.contains(&group) { level } else { 0 });
    Ok(levels()?.into_iter().map(needed).collect())
}

/// Sets `lock_timeout` on all nodes, since statements on healthy partitions queue behind a promotion's lock request.
fn limit_lock_waits() -> Result<(), Report> {
    let limit = format!("SET LOCAL lock_timeout = {}", PROMOTION_LOCK_TIMEOUT.as_millis());
    Spi::run(&limit)?;
    let others = schema_change::present(&schema_change::missing_members()?)?;
    Ok(session::execute_on_all(&others, &limit)?)
}
