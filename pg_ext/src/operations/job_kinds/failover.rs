//! Failover: promoting the replicas of a node that is down. `cluster::recovery::fail_over` has the order of steps.
//!
//! The job does not fail. Ending a failover makes the replicas count as out of sync, and they may be all
//! that is left of the node's partitions.

use std::collections::{BTreeMap, BTreeSet};

use cluster::ddl_log::DdlPosition;
use cluster::metadata::{Metadata, MetadataCommand, Outcome, ReplicaCommand};
use cluster::protocol::block_on;
use cluster::recovery::{FailoverDriver, Log, Progress, Replica, fail_over};
use cluster::redistribution::job_of_schema;
use cluster::sharding::{DecisionCopy, PROMOTION_LOCK_TIMEOUT, Place, Replicated};
use cluster::txn::Incarnation;
use cluster::{NodeId, TableId, TokenId};
use fdw::session;
use pg::wait::WaitEvent;
use pg::{Report, query, transaction, wait};
use pgrx::prelude::*;

use super::promotion::{
    decisions_on, finish_on, has_committed, partitions_of, promote, relocation, replicas_on,
};
use crate::catalog::replica_levels::levels;
use crate::catalog::{ActingAs, forget_shard_map, registry};
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::{self, errors};
use crate::node::log_client::{self, confirmed_metadata};
use crate::schema_change::{self, lock_ddl};
use crate::timeouts::{FAILOVER_POLL_INTERVAL, FAILOVER_RETRY_INTERVAL, REPLICA_SURVEY_TIMEOUT};
use crate::txn::recovery::evict_blockers;

/// The job that fails over a node that is down.
pub struct ReplaceNode {
    pub node: NodeId,
}

impl Kind for ReplaceNode {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let (message, pause) = match transaction::catching_errors(|| {
            block_on(fail_over(&mut Driver::default(), self.node))
        }) {
            Ok(Progress::Over(left_out)) => return Ok(Next::Finished(left_out)),
            Ok(Progress::Waiting(reason)) => (reason, FAILOVER_POLL_INTERVAL),
            // Clients wait, so the pause does not grow as that of other jobs does.
            Err(report) if jobs::is_transient(&report) => {
                (errors::line(&report), FAILOVER_POLL_INTERVAL)
            }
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
            let (node, command) = (self.node, ReplicaCommand::EndTakeover);
            // A refusal means that the node was removed.
            log_client::propose_and_apply(MetadataCommand::Replicas { node, command })?;
        }
        Ok(Next::Finished(String::new()))
    }
}

/// Carries out the steps of a failover. Each blocks.
#[derive(Default)]
struct Driver {
    has_ddl_lock: bool,
}

impl Driver {
    /// Runs a step in the transaction that has the DDL lock, or else in one of its own.
    fn in_transaction<T>(&self, step: impl FnOnce() -> Result<T, Report>) -> Result<T, Report> {
        if self.has_ddl_lock { step() } else { transaction::in_transaction(step) }
    }
}

impl Log for Driver {
    type Error = Report;

    async fn local_metadata(&mut self) -> Result<Metadata, Report> {
        log_client::local_metadata()
    }

    async fn confirmed_metadata(&mut self) -> Result<Metadata, Report> {
        confirmed_metadata()
    }

    async fn propose(&mut self, command: MetadataCommand) -> Result<bool, Report> {
        Ok(log_client::propose_and_apply(command)? == Outcome::Applied)
    }
}

impl FailoverDriver for Driver {
    async fn applied_position(&mut self) -> Result<DdlPosition, Report> {
        // A commit is visible before its invalidations are sent.
        self.in_transaction(|| schema_change::done_here().inspect(|_| forget_shard_map()))
    }

    async fn partitions_of(&mut self, node: NodeId) -> Result<Vec<Replicated>, Report> {
        self.in_transaction(|| {
            let levels = levels_in_use()?;
            let partitions = partitions_of(&[])?.into_iter().filter(|it| it.node == node);
            let with_level =
                |it: Replicated| Some(Replicated { wanted: *levels.get(&it.group)?, ..it });
            Ok(partitions.filter_map(with_level).collect())
        })
    }

    async fn has_partitions(&mut self, node: NodeId) -> Result<bool, Report> {
        self.in_transaction(|| Ok(registry()?.has_partitions(node)))
    }

    async fn decisions_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<DecisionCopy>, Report> {
        self.in_transaction(|| decisions_on(node, failed))
    }

    async fn replicas_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<Vec<Replica>>, Report> {
        self.in_transaction(|| replicas_on(node, failed))
    }

    async fn finish_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
        incarnation: Option<Incarnation>,
    ) -> Result<Vec<Replica>, Report> {
        pg::failpoint::reach("failover-fenced");
        match self.in_transaction(|| finish_on(node, failed, incarnation)) {
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_DATA_CORRUPTED => {
                let reason = errors::line(&report);
                warning!("shardman: the replicas on node {node} are not promoted: {reason}");
                Ok(Vec::new())
            }
            finished => finished,
        }
    }

    async fn has_any_committed(&mut self, change: TokenId) -> Result<bool, Report> {
        self.in_transaction(|| {
            for member in registry()?.members().iter().filter(|member| member.is_active) {
                match has_committed(member, change, REPLICA_SURVEY_TIMEOUT) {
                    Ok(false) => {}
                    Err(report) if jobs::is_transient(&report) => {}
                    answer => return answer,
                }
            }
            Ok(false)
        })
    }

    async fn with_ddl_lock<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Self) -> Result<T, Report>,
    ) -> Result<T, Report> {
        pg::failpoint::reach("failover-finished");
        let done = transaction::in_transaction(|| {
            evict_blockers()?;
            lock_ddl()?;
            block_on(work(&mut Driver { has_ddl_lock: true }))
        });
        done.inspect(|_| pg::failpoint::reach("failover-promoted"))
    }

    async fn promote(&mut self, failed: NodeId, replicas: &[Place]) -> Result<usize, Report> {
        let partitions = self.in_transaction(|| partitions_of(&[]))?;
        let on_node = partitions.iter().filter(|it| it.node == failed).count();
        if !replicas.is_empty() {
            limit_lock_waits()?;
            promote(&replicas.iter().copied().map(relocation).collect::<Vec<_>>())?;
            log!("shardman: promoting {} replicas of node {failed}", replicas.len());
        }
        Ok(on_node - replicas.len())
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
