//! The steps of [`cluster::rebalance::cut_over`] in a move's driver.

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use cluster::rebalance::{CatchUpGoal, Cutover, MoveCommand, NewReplicas, Relocation, lock_order};
use pg::Report;

use super::cutover;
use super::cutover_timer::CutoverTimer;
use super::replica_targets::ReplicaTargets;
use super::target::{SlotChanges, Target, node_of};
use crate::catalog::{registry, replica_levels};
use crate::node::identity::my_identity;
use crate::rpc::peers;
use crate::schema_change;

/// The goal just before writers are blocked. The cutover is tried even if it is missed.
pub const FEW_CHANGES: CatchUpGoal = CatchUpGoal::FewChanges { changes: 50, rounds: 10 };

/// One attempt at a cutover.
pub struct CutoverSteps<'a> {
    target: &'a mut Target,
    replicas: &'a mut ReplicaTargets,
    new_replicas: Option<NewReplicas>,
    lock_timeout_ms: u32,
    /// The other nodes with the schema, once the DDL lock is held.
    others: Vec<NodeId>,
    pub timer: CutoverTimer,
}

impl<'a> CutoverSteps<'a> {
    /// `new_replicas` is what [`ReplicaTargets::follow`] has returned.
    pub fn new(
        target: &'a mut Target,
        replicas: &'a mut ReplicaTargets,
        new_replicas: Option<NewReplicas>,
        lock_timeout_ms: u32,
    ) -> Self {
        let (others, timer) = (Vec::new(), CutoverTimer::begin());
        CutoverSteps { target, replicas, new_replicas, lock_timeout_ms, others, timer }
    }

    fn run_everywhere(&self, command: MoveCommand) -> Result<(), Report> {
        let for_others = NodeCommand::Move(command.clone());
        peers::send_several_while(&self.others, &[&for_others], || cutover::apply(&command))
    }
}

impl Cutover for CutoverSteps<'_> {
    type Error = Report;

    async fn lock_ddl(&mut self) -> Result<(), Report> {
        schema_change::lock_ddl()
    }

    async fn is_still_wanted(&mut self) -> Result<bool, Report> {
        if has_left_source(&self.target.relocation)? {
            return Ok(false);
        }
        self.others = all_others()?;
        self.replicas.are_still_chosen()
    }

    async fn hold_off_failover(&mut self) -> Result<(), Report> {
        if replica_levels::levels()?.is_empty() {
            return Ok(());
        }
        schema_change::note_other_work();
        let nothing = NodeCommand::Provide { objects: Vec::new(), is_decided: false };
        schema_change::send_to_all_while(&nothing, || Ok(()))
    }

    async fn get_ready(&mut self) -> Result<(), Report> {
        self.run_everywhere(MoveCommand::GetReady(self.target.relocation))?;
        self.replicas.catch_up_with(self.target, FEW_CHANGES)?;
        self.timer = CutoverTimer::begin();
        Ok(())
    }

    async fn lock_tables(&mut self, node: NodeId) -> Result<(), Report> {
        lock_on(node, self.target.relocation, self.lock_timeout_ms)
    }

    async fn apply_last_changes(&mut self) -> Result<(), Report> {
        self.timer.end_phase("locks");
        self.replicas.changes_with(self.target).try_for_each(SlotChanges::drain)?;
        self.timer.end_phase("last changes");
        Ok(())
    }

    async fn check_replicas(&mut self) -> Result<(), Report> {
        self.replicas.check_in_sync()
    }

    async fn replace_tables(&mut self) -> Result<(), Report> {
        let (relocation, new_replicas) = (self.target.relocation, self.new_replicas.take());
        self.run_everywhere(match new_replicas {
            Some(replicas) => MoveCommand::SwitchWithReplicas { relocation, replicas },
            None => MoveCommand::Switch(relocation),
        })?;
        self.timer.end_phase("tables");
        Ok(())
    }
}

/// Whether a promotion has taken the partition from the move's source. Needs a transaction.
pub fn has_left_source(relocation: &Relocation) -> Result<bool, Report> {
    Ok(node_of(relocation)? != relocation.source)
}

/// Locks a partition on its two nodes until the transaction ends.
pub fn lock_partition(relocation: Relocation, timeout_ms: u32) -> Result<(), Report> {
    lock_order(&relocation).into_iter().try_for_each(|node| lock_on(node, relocation, timeout_ms))
}

fn lock_on(node: NodeId, relocation: Relocation, timeout_ms: u32) -> Result<(), Report> {
    let lock = MoveCommand::Lock { relocation, timeout_ms };
    match node == my_identity()?.node_id {
        true => cutover::apply(&lock),
        false => peers::send_command(&[node], &NodeCommand::Move(lock)),
    }
}

/// The other nodes with the schema; a transient error if one is down. A cutover is not in the metadata log, so a node
/// that missed it would never learn where the partition is.
fn all_others() -> Result<Vec<NodeId>, Report> {
    schema_change::need_every_member()?;
    let (me, registry) = (my_identity()?.node_id, registry()?);
    let with_schema = registry.members().iter().filter(|it| it.is_active || it.is_down);
    Ok(with_schema.map(|it| it.id).filter(|id| *id != me).collect())
}
