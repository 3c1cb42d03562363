//! Moving a partition of a colocation group, or making a replica of it.

use cluster::jobs::JobKind;
use cluster::rebalance::Relocation;
use cluster::{NodeId, PartitionNumber, TableId};
use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::ddl::common::in_use::has_gone_on;
use crate::ha::replicas;
use crate::jobs::driver::Driving;
use crate::jobs::is_transient;
use crate::jobs::kind::{Kind, Next};
use crate::operations::moves::{Driver, abandon};
use crate::schema_change::lock_ddl;

/// One move. Everything else about it is found out where the partition is and
/// where it goes.
pub struct MovePartition {
    pub group: TableId,
    pub partition: PartitionNumber,
    pub source: NodeId,
    pub destination: NodeId,
    /// Whether it stays, and the copy becomes a replica.
    pub stays: bool,
}

impl MovePartition {
    /// A replica is made elsewhere if one of the nodes is gone.
    fn check_nodes(&self, driving: &Driving) -> Result<(), Report> {
        let active = driving.active_nodes();
        match [self.source, self.destination].into_iter().find(|node| !active.contains(node)) {
            None => Ok(()),
            Some(node) => Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("node {node} is not active"),
            )),
        }
    }

    /// Where the partition is instead of on its source, which is down: it goes on from a replica. With
    /// a source that is up the driver finds that out.
    fn promoted_on(&self, driving: &Driving) -> Result<Option<NodeId>, Report> {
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

    fn is_group_gone(&self) -> Result<bool, Report> {
        in_transaction(|| {
            // Another node may have committed the change before this one.
            lock_ddl()?;
            Ok(registry()?.placement(self.group).is_none())
        })
    }

    fn relocation(&self, driving: &Driving) -> Relocation {
        Relocation {
            job: driving.job().id.0 as i64,
            group: self.group,
            partition: self.partition,
            source: self.source,
            destination: self.destination,
            stays: self.stays,
        }
    }
}

impl Kind for MovePartition {
    fn step(&self, driving: &mut Driving) -> Result<Next, Report> {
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
        match self.promoted_on(driving)? {
            Some(at) if at == self.destination => abandon(relocation, &driving.active_nodes())?,
            Some(at) => return Err(has_gone_on(at)),
            None => {
                let done = Driver::begin(relocation, &mut |word| driving.tell(word))?.run();
                // Whichever step has missed the tables: the next one finds that no replica is wanted.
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

    fn clean_up(&self, driving: &mut Driving) -> Result<Next, Report> {
        let relocation = self.relocation(driving);
        let is_removed = |node| driving.metadata().node(node).is_none();
        let has_lost_node = is_removed(self.source) || is_removed(self.destination);
        if self.stays || has_lost_node || self.promoted_on(driving)?.is_some() {
            // One of the nodes may be gone for good.
            abandon(relocation, &driving.active_nodes())?;
            return Ok(Next::Finished(String::new()));
        }
        // Why it failed stays to be seen.
        Driver::begin(relocation, &mut |_| Ok(()))?.give_up()?;
        Ok(Next::Finished(String::new()))
    }
}
