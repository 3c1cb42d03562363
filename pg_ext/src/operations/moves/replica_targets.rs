//! The further copies of a move, which become the partition's replicas at its cutover.

use cluster::NodeId;
use cluster::rebalance::{CatchUpGoal, MoveWork, NewReplicas, Relocation, next_step};
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pg::{Report, wait};

use super::target::{ReportProgress, SlotChanges, Target, answer, open_stream};
use crate::ha::replicas::{does_not_follow, nodes_after_move};
use crate::node::log_client::local_metadata;
use crate::rpc::observers::Observers;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::{MOVE_CATCH_UP_INTERVAL, MOVE_REPLICA_SYNC_TIMEOUT};
use crate::transfer::ChangeSource;

/// The copies for the replicas of one move. They are chosen from what the nodes have, so any driver finds the same.
pub struct ReplicaTargets {
    relocation: Relocation,
    targets: Vec<Target>,
    observers: Observers,
}

impl ReplicaTargets {
    /// None, until they are chosen.
    pub fn of(relocation: Relocation) -> ReplicaTargets {
        ReplicaTargets { relocation, targets: Vec::new(), observers: Observers::default() }
    }

    /// The changes that `moved` and each of these copies lack.
    pub fn changes_with<'a>(
        &'a mut self,
        moved: &'a mut Target,
    ) -> impl Iterator<Item = SlotChanges<'a>> {
        std::iter::once(moved).chain(&mut self.targets).map(Target::changes)
    }

    /// Has `moved` and each of these copies catch up.
    pub fn catch_up_with(&mut self, moved: &mut Target, goal: CatchUpGoal) -> Result<(), Report> {
        self.changes_with(moved).try_for_each(|mut changes| changes.catch_up(goal).map(drop))
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.targets.iter().map(|target| target.relocation.destination).collect()
    }

    /// Needs a transaction.
    fn wanted(&mut self) -> Result<Vec<NodeId>, Report> {
        if self.relocation.stays {
            return Ok(Vec::new());
        }
        let mut nodes = nodes_after_move(&self.relocation, &mut self.observers)?;
        nodes.sort_unstable();
        Ok(nodes)
    }

    /// Chooses the replica nodes and connects to them. Returns whether there are any.
    pub fn choose(&mut self) -> Result<bool, Report> {
        let nodes = in_transaction(|| self.wanted())?.into_iter();
        let targets = nodes.map(|node| Target::open(self.relocation.copy_for(node)));
        self.targets = targets.collect::<Result<_, _>>()?;
        Ok(!self.targets.is_empty())
    }

    /// Whether the same nodes would be chosen now. Needs a transaction.
    pub fn are_still_chosen(&mut self) -> Result<bool, Report> {
        Ok(self.wanted()? == self.nodes())
    }

    /// Whether each chosen node has the move's row, in which its copy's progress is kept. One that has joined since the
    /// registration lacks it.
    pub fn are_registered(&mut self) -> Result<bool, Report> {
        let sql = "SELECT EXISTS (SELECT FROM shardman.move WHERE job_id = $1)";
        for target in &mut self.targets {
            if !target
                .destination
                .ask(RemoteQuery::new(sql, &[&self.relocation.job]))?
                .one::<bool>()?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fills the copies one after the other, until they have only to catch up.
    pub fn build(&mut self, report_progress: ReportProgress<'_>) -> Result<(), Report> {
        for target in &mut self.targets {
            loop {
                let step = next_step(&target.observe()?);
                pg::failpoint::reach(format_args!("move-replica-{step:?}"));
                if !target.build(step, report_progress)? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Has the replica nodes follow the destination of `moved`, and waits until they are in sync. Returns what the
    /// cutover needs to know of them.
    pub fn follow(
        &mut self,
        moved: &mut Target,
        report_progress: ReportProgress<'_>,
    ) -> Result<Option<NewReplicas>, Report> {
        if self.targets.is_empty() {
            return Ok(None);
        }
        let (relocation, mut streams) = (self.relocation, Vec::new());
        let expect = MoveWork::ExpectReplicas { relocation, nodes: self.nodes() };
        for target in &mut self.targets {
            let node = target.relocation.destination;
            streams.push((
                node,
                open_stream(&mut moved.destination, &mut target.destination, relocation)?,
            ));
            target.at_destination(&expect)?;
            let decisions = answer(&mut moved.destination, &MoveWork::Decisions)?;
            target.at_destination(&MoveWork::Complete {
                relocation: relocation.replica_on(node),
                decisions,
            })?;
        }
        let since = answer(&mut moved.destination, &expect)?;
        if let Some(node) = self.out_of_sync()? {
            let destination = relocation.destination;
            report_progress(&format!(
                "waits for replica node {node} to get in sync with node {destination}"
            ))?;
            let (timeout, interval) = (MOVE_REPLICA_SYNC_TIMEOUT, MOVE_CATCH_UP_INTERVAL);
            wait::wait_until(WaitEvent::Transfer, timeout, interval, || {
                Ok(self.out_of_sync()?.is_none())
            })?;
            self.check_in_sync()?;
        }
        Ok(Some(NewReplicas { streams, since }))
    }

    /// Fails with a transient error if the cutover would cost the partition a replica in sync.
    pub fn check_in_sync(&self) -> Result<(), Report> {
        self.out_of_sync()?.map_or(Ok(()), |node| Err(does_not_follow(node, &self.relocation)))
    }

    /// A replica node that the cutover has to wait for. It waits for none while the source has none in sync either.
    fn out_of_sync(&self) -> Result<Option<NodeId>, Report> {
        if self.targets.is_empty() {
            return Ok(None);
        }
        let metadata = local_metadata()?;
        let is_protected = !metadata.in_sync_replica_nodes(self.relocation.source).is_empty();
        let in_sync = metadata.in_sync_replica_nodes(self.relocation.destination);
        Ok(self.nodes().into_iter().find(|node| is_protected && !in_sync.contains(node)))
    }
}
