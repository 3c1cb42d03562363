//! Moving a partition of a colocation group, or making a replica of it.

use cluster::jobs::JobKind;
use cluster::rebalance::Relocation;
use cluster::{NodeId, PartitionNumber, TableId};
use pg::transaction::in_transaction;
use pg::{Report, query};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::in_use::promoted_elsewhere;
use crate::ha::replicas;
use crate::jobs::driver::JobDriver;
use crate::jobs::is_transient;
use crate::jobs::kind::{Kind, Next};
use crate::operations::moves::{Driver, abandon};
use crate::schema_change::lock_ddl;

/// The job that moves a partition or builds a replica. Its progress is read from the source and the destination.
pub struct MovePartition {
    pub group: TableId,
    pub partition: PartitionNumber,
    pub source: NodeId,
    pub destination: NodeId,
    /// Whether the partition stays on the source, and the copy becomes a replica.
    pub stays: bool,
}

impl MovePartition {
    /// Fails if the source or the destination is not active.
    fn check_nodes(&self, driving: &JobDriver) -> Result<(), Report> {
        let active = driving.active_nodes();
        match [self.source, self.destination].into_iter().find(|node| !active.contains(node)) {
            None => Ok(()),
            Some(node) => Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("node {node} is not active"),
            )),
        }
    }

    /// The node to which the partition has failed over, if its source is down. If the source is up, the driver finds
    /// out.
    fn promoted_on(&self, driving: &JobDriver) -> Result<Option<NodeId>, Report> {
        if self.stays || driving.active_nodes().contains(&self.source) {
            return Ok(None);
        }
        in_transaction(|| {
            let registry = registry()?;
            let placement = registry.placement(self.group).unwrap_or_default();
            let at = placement.get(usize::from(self.partition.0)).copied();
            Ok(at.filter(|at| *at != self.source))
        })
    }

    /// Whether the cutover has been committed, wherever a failover has put the partition since. Only the cutover ends the
    /// registration of a running move, so the job saves that it has registered, and the placement's version then.
    fn has_cut_over(&self, driving: &mut JobDriver) -> Result<bool, Report> {
        let Relocation { job, group, partition, .. } = self.relocation(driving);
        let found = in_transaction(|| {
            query::select::<(i64, bool)>(
                "SELECT version, EXISTS (SELECT FROM shardman.move WHERE job_id = $3)
                 FROM shardman.placement WHERE group_id = $1 AND pnum = $2",
                &[(group.0 as i64).into(), i32::from(partition.0).into(), job.into()],
            )
        })?;
        match (driving.state::<Option<i64>>()?, &found[..]) {
            (None, [(version, true)]) => driving.save(version).map(|()| false),
            (Some(registered), [(version, false)]) => Ok(*version > registered),
            _ => Ok(false),
        }
    }

    fn is_group_gone(&self) -> Result<bool, Report> {
        in_transaction(|| {
            // Another node may have committed the change before this one.
            lock_ddl()?;
            Ok(registry()?.placement(self.group).is_none())
        })
    }

    fn relocation(&self, driving: &JobDriver) -> Relocation {
        let MovePartition { group, partition, source, destination, stays } = *self;
        let job = driving.job().id.0 as i64;
        Relocation { job, group, partition, source, destination, stays, follows: None }
    }
}

impl Kind for MovePartition {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.wait_for_older_jobs()?;
        if self.stays {
            self.check_nodes(driving)?;
            let is_by_hand =
                matches!(driving.job().kind, JobKind::CreateReplica { is_by_hand: true, .. });
            if !in_transaction(|| replicas::is_wanted(self.group, is_by_hand))? {
                return self.clean_up(driving);
            }
        }
        let relocation = self.relocation(driving);
        if !self.stays && self.has_cut_over(driving)? {
            abandon(relocation, &driving.active_nodes())?;
            return Ok(Next::Finished(String::new()));
        }
        match self.promoted_on(driving)? {
            Some(at) if at == self.destination => abandon(relocation, &driving.active_nodes())?,
            Some(at) => return Err(promoted_elsewhere(at)),
            None => {
                let done = Driver::begin(relocation, &mut |word| driving.set_message(word))?.run();
                // If the tables were dropped during this step, the next one finds that no replica is wanted.
                let is_failure = done.as_ref().is_err_and(|report| !is_transient(report));
                if is_failure && self.stays && self.is_group_gone()? {
                    return Ok(Next::Again);
                }
                if !done? {
                    return Ok(Next::Again);
                }
            }
        }
        Ok(Next::Finished(String::new()))
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        // A job that is resumed registers again.
        if driving.state::<Option<i64>>()?.is_some() {
            driving.forget_state()?;
        }
        abandon(self.relocation(driving), &driving.active_nodes())?;
        Ok(Next::Finished(String::new()))
    }
}
