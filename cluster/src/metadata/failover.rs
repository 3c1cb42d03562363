//! What the metadata log knows of a failover to replicas, and what others have to wait for meanwhile.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{LogVersion, Metadata, NodeState, Refusal};
use crate::NodeId;
use crate::ddl_log::{DdlCommand, EntryKind};
use crate::jobs::{Job, JobId, JobKind, JobStatus};
use crate::txn::{Incarnation, TransactionName};

/// The fate of all distributed transactions that a failed node has coordinated.
///
/// A transaction is committed if its commit has reached the promotion target, since the failed node's own
/// part of it is there exactly then. This overrules the failed node's decision rows. The record is
/// kept until the node is active again, and the node deletes the overruled rows before that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverOutcome {
    /// The replica node whose copy of the decision rows was read.
    pub target: NodeId,
    /// The incarnation in which the node failed.
    #[serde(rename = "life")]
    pub incarnation: Incarnation,
    /// Incarnation and id of each committed transaction that may still have a prepared part, or an intent in a row log.
    pub committed: BTreeSet<(Incarnation, u64)>,
}

impl FailoverOutcome {
    /// Whether the prepared parts of a transaction of the failed node are to be committed.
    pub fn commits(&self, transaction: TransactionName) -> bool {
        self.committed.contains(&(transaction.incarnation, transaction.xid))
    }
}

/// Why removing a node now would lose replicas that are in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalObstacle {
    /// The node is down, and its replicas have not been promoted yet.
    OwnFailover,
    /// The node counts as active, and other nodes have replicas of its partitions in sync.
    ActiveWithReplicas,
    /// The node holds replicas of this other node, which is down.
    FailoverOf(NodeId),
}

/// What a statement that cannot reach a node may expect, the most hopeful last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// No failover is to come: the node cannot fail over, or has done so.
    Settled,
    /// The node has followers and counts as active, or has a new server: it answers soon, or is marked down.
    Undecided,
    /// The node is down, and a follower is taking its place.
    FailingOver,
}

impl Metadata {
    /// What a statement that cannot reach the node may expect.
    pub fn outlook(&self, id: NodeId) -> Outlook {
        let is_replaced = self.promoted.contains(&id) || self.accepted.contains_key(&id);
        match self.is_down(id) {
            true if self.is_replaceable(id) || self.is_failing_over(id) => Outlook::FailingOver,
            // The server that has replaced the node's own serves in a moment.
            true if is_replaced => Outlook::Undecided,
            false if self.has_followers(id) => Outlook::Undecided,
            _ => Outlook::Settled,
        }
    }

    /// The outcome of the node's transactions, if it has failed over and has not been active since.
    pub fn failover_outcome(&self, id: NodeId) -> Option<&FailoverOutcome> {
        self.failover_outcomes.get(&id)
    }

    /// Whether a failover of the node has begun and not ended. The node cannot return meanwhile.
    pub fn is_failing_over(&self, id: NodeId) -> bool {
        self.replica_nodes(id).is_some_and(|replicas| replicas.are_taking_over)
    }

    /// The failed node of a failover that has an outcome, has not ended, and has this node as its source or target.
    pub(super) fn settled_failover_with(&self, id: NodeId) -> Option<NodeId> {
        let running = self.failover_outcomes.iter().filter(|(of, _)| self.is_failing_over(**of));
        running
            .map(|(of, it)| (*of, it.target))
            .find(|(of, target)| *of == id || *target == id)
            .map(|(of, _)| of)
    }

    /// Whether the failover of `id` cannot end before that of `other`: the target of its outcome is fenced, and is `other`
    /// or waits for `other` in turn.
    pub fn failover_depends_on(&self, id: NodeId, other: NodeId) -> bool {
        let target_of = |node: &NodeId| {
            self.failover_outcome(*node).filter(|_| self.is_failing_over(*node)).map(|it| it.target)
        };
        let mut targets = std::iter::successors(target_of(&id), target_of).take(self.nodes.len());
        target_of(&other).is_some() && targets.any(|target| target == other)
    }

    /// The nodes whose replicas of the node's partitions are in sync.
    pub fn in_sync_replica_nodes(&self, id: NodeId) -> Vec<NodeId> {
        self.replica_nodes(id).into_iter().flat_map(|it| &it.in_sync).copied().collect()
    }

    /// The unfinished job by which the operator removes the node by force.
    pub fn forced_removal(&self, id: NodeId) -> Option<JobId> {
        let removes_it = |job: &&Job| job.kind == JobKind::RemoveNode { node: id, force: true };
        self.running_jobs().find(removes_it).map(|job| job.id)
    }

    /// The key of the job that fails the node over, which makes one job of what all nodes submit.
    pub fn failover_key(&self, id: NodeId) -> String {
        let key = format!("replace node {id} in epoch {}", self.epoch());
        // A removal waits for the failover, also if an earlier one was canceled.
        match self.forced_removal(id) {
            Some(removal) => format!("{key} for job {removal}"),
            None => key,
        }
    }

    /// Whether replicas are to be promoted before a restored server takes the node's place. They have commits that it may
    /// lack, and would be rebuilt from it. An operator gives them up by canceling the failover.
    pub fn promotes_before_restore(&self, id: NodeId) -> bool {
        let key = self.failover_key(id);
        let is_canceled = |job: &Job| job.key == key && job.status == JobStatus::Canceled;
        // With a standby in sync no replica is promoted, and the restored server may be that standby.
        let is_due = !self.in_sync_replica_nodes(id).is_empty() && !self.has_standby_in_sync(id);
        self.is_failing_over(id) || (is_due && !self.jobs().all().any(is_canceled))
    }

    /// The nodes that are being removed without force. Their replicas are built on other nodes first.
    pub fn leaving_nodes(&self) -> Vec<NodeId> {
        let leaving = |job: &Job| match job.kind {
            JobKind::RemoveNode { node, force: false } => Some(node),
            _ => None,
        };
        self.running_jobs().filter_map(leaving).collect()
    }

    /// Whether the node is down and the operator has said that it will not come back.
    pub fn is_given_up(&self, id: NodeId) -> bool {
        self.is_down(id) && self.forced_removal(id).is_some()
    }

    /// Whether the node that drives a failover has a request in the queue for the DDL lock.
    pub fn failover_awaits_ddl_lock(&self) -> bool {
        self.running_jobs().any(|job| {
            matches!(job.kind, JobKind::ReplaceNode { node } if self.is_failing_over(node))
                && self.ddl.line().any(|request| Some(request.node) == job.driver)
        })
    }

    /// What has to happen before a node is removed. `is_forced` says that an active node may be dead, and that it may
    /// still hold partitions.
    pub fn removal_obstacle(&self, id: NodeId, is_forced: bool) -> Option<RemovalObstacle> {
        if (is_forced || self.is_down(id)) && !self.in_sync_replica_nodes(id).is_empty() {
            return Some(match self.is_down(id) {
                true => RemovalObstacle::OwnFailover,
                false => RemovalObstacle::ActiveWithReplicas,
            });
        }
        let mut failed = self.nodes.keys().copied().filter(|node| self.needs_failover(*node));
        let source = failed.find(|node| self.in_sync_replica_nodes(*node).contains(&id));
        source.filter(|_| !self.is_given_up(id)).map(RemovalObstacle::FailoverOf)
    }

    /// Whether a node is marked down.
    pub fn is_down(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|member| member.state == NodeState::Down)
    }

    fn running_jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs().all().filter(|job| !job.status.is_over() && job.ending.is_none())
    }

    /// The first outcome stays: participants may have acted on it.
    pub(super) fn record_outcome(
        &mut self,
        id: NodeId,
        outcome: FailoverOutcome,
    ) -> Result<(), Refusal> {
        if !self.is_failing_over(id) {
            return Err(Refusal::NotInState { id, wanted: NodeState::Down });
        }
        // Two nodes that are each other's targets would wait for each other's return.
        if self.is_down(outcome.target) {
            return Err(Refusal::NotInState { id: outcome.target, wanted: NodeState::Active });
        }
        // The server of either node may have been replaced since the target was chosen.
        let is_first = self.failover_outcome(id).is_none();
        if is_first && !self.in_sync_replica_nodes(id).contains(&outcome.target) {
            return Err(Refusal::EarlierIncarnation { id });
        }
        self.failover_outcomes.entry(id).or_insert(outcome);
        Ok(())
    }

    /// Takes the DDL lock from a node that is down and wants to append an intent. Its failover would wait for the commit,
    /// which waits for replica nodes that receive nothing any more.
    pub(super) fn revoke_before_intent(&mut self, command: &DdlCommand) {
        if let (DdlCommand::Append(entry), Some(token)) = (command, self.ddl.token())
            && (entry.kind, entry.token) == (EntryKind::Intent, token.id)
            && self.is_down(token.holder.node)
            && self.version() >= LogVersion(3)
        {
            self.ddl.revoke_of(token.holder.node);
        }
    }

    /// An active node answers for its transactions itself. The outcome of a removed node stays, for
    /// participants that are down.
    pub(super) fn forget_failovers_of_active_nodes(&mut self) {
        let nodes = &self.nodes;
        let is_active = |id| nodes.get(&id).is_some_and(|it| it.state == NodeState::Active);
        self.failover_outcomes.retain(|id, _| !is_active(*id));
        self.promoted.retain(|id| nodes.contains_key(id) && !is_active(*id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SystemIdentifier;
    use crate::ddl_log::{DdlEntry, DdlRefusal, TokenHolder};
    use crate::jobs::JobCommand;
    use crate::metadata::founded::started;
    use crate::metadata::{MetadataCommand, Outcome, ReplicaCommand, StandbyCommand};

    const FAILED: NodeId = NodeId(1);
    const TARGET: NodeId = NodeId(2);
    const INCARNATION: Incarnation = Incarnation(10);

    /// Two active nodes; the second has replicas of the first in sync.
    fn cluster() -> Metadata {
        let mut metadata = started();
        let (name, connstr) = (String::new(), "host=two".into());
        let system_identifier = SystemIdentifier(2);
        metadata.apply(MetadataCommand::AddNode { name, connstr, system_identifier });
        metadata.apply(MetadataCommand::ActivateNode { node: TARGET });
        let in_sync = BTreeSet::from([TARGET]);
        metadata.apply(about_failed(ReplicaCommand::NoteSync {
            incarnation: INCARNATION,
            in_sync,
            note: 1,
        }));
        metadata
    }

    fn about_failed(command: ReplicaCommand) -> MetadataCommand {
        MetadataCommand::Replicas { node: FAILED, command }
    }

    fn record(xid: u64) -> MetadataCommand {
        let committed = BTreeSet::from([(INCARNATION, xid)]);
        let outcome = FailoverOutcome { target: TARGET, incarnation: INCARNATION, committed };
        about_failed(ReplicaCommand::RecordOutcome(outcome))
    }

    fn commits(metadata: &Metadata, incarnation: Incarnation, xid: u64) -> Option<bool> {
        let transaction = TransactionName { coordinator: FAILED, incarnation, xid };
        metadata.failover_outcome(FAILED).map(|outcome| outcome.commits(transaction))
    }

    /// The failover has begun, and transaction 5 is recorded as committed.
    fn failing_over() -> Metadata {
        let mut metadata = cluster();
        metadata.apply(MetadataCommand::MarkDown { node: FAILED });
        assert!(matches!(metadata.apply(record(4)), Outcome::Refused(_)), "it is not fenced");
        metadata.apply(about_failed(ReplicaCommand::BeginTakeover));
        assert_eq!(metadata.apply(record(5)), Outcome::Applied);
        metadata
    }

    #[test]
    fn a_node_that_is_down_cannot_leave_an_intent() {
        let mut metadata = failing_over();
        metadata.apply(MetadataCommand::RaiseVersion { to: LogVersion(3) });
        let holder = TokenHolder { node: FAILED, incarnation: INCARNATION, request: 1 };
        metadata.apply(MetadataCommand::Ddl(DdlCommand::StandInLine { holder }));
        let token = metadata.ddl().token().expect("the lock is granted").id;
        let intent = DdlCommand::Append(DdlEntry::new(token, EntryKind::Intent, 0, Vec::new()));
        let refusal = Outcome::Refused(DdlRefusal::TokenRevoked.into());
        assert_eq!(metadata.apply(MetadataCommand::Ddl(intent)), refusal);
    }

    #[test]
    fn a_restored_server_waits_for_a_failover_until_that_has_ended_or_is_canceled() {
        assert!(cluster().promotes_before_restore(FAILED));
        assert!(!cluster().promotes_before_restore(TARGET));
        let mut ended = failing_over();
        assert!(ended.promotes_before_restore(FAILED));
        ended.apply(about_failed(ReplicaCommand::EndTakeover));
        assert!(!ended.promotes_before_restore(FAILED));

        let mut canceled = cluster();
        canceled.apply(MetadataCommand::MarkDown { node: FAILED });
        let (key, kind) = (canceled.failover_key(FAILED), JobKind::ReplaceNode { node: FAILED });
        let submit = JobCommand::Submit { key, kind, owner: String::new(), home: TARGET, at: 0 };
        canceled.apply(MetadataCommand::Job(submit));
        assert!(canceled.promotes_before_restore(FAILED));
        let job = canceled.jobs().all().next().expect("submitted").id;
        canceled.apply(MetadataCommand::Job(JobCommand::Cancel { job, at: 1 }));
        assert!(!canceled.promotes_before_restore(FAILED));
    }

    #[test]
    fn the_first_outcome_holds_until_the_node_is_active_again() {
        let mut metadata = failing_over();
        metadata.apply(record(6));
        metadata.apply(about_failed(ReplicaCommand::EndTakeover));
        let stored = serde_json::to_string(&metadata).expect("JSON");
        let mut metadata: Metadata = serde_json::from_str(&stored).expect("readable");
        assert_eq!(commits(&metadata, INCARNATION, 5), Some(true));
        assert_eq!(
            [commits(&metadata, INCARNATION, 6), commits(&metadata, Incarnation(9), 5)],
            [Some(false); 2]
        );
        let (node, position) = (FAILED, Default::default());
        let back =
            |follows_outcome| MetadataCommand::ReturnNode { node, position, follows_outcome };
        assert_eq!(
            metadata.apply(back(false)),
            Outcome::Refused(Refusal::TakenOver { id: FAILED })
        );
        metadata.apply(back(true));
        assert_eq!(commits(&metadata, INCARNATION, 5), None);
        assert_eq!(record(5).since(), LogVersion(3));
    }

    #[test]
    fn the_outcome_outlives_the_removal_of_the_node() {
        let mut metadata = failing_over();
        metadata.apply(MetadataCommand::RemoveNode { node: FAILED });
        assert_eq!(commits(&metadata, INCARNATION, 5), Some(true));
    }

    #[test]
    fn a_copy_of_the_failed_node_does_not_stop_a_failover_whose_outcome_is_recorded() {
        let mut metadata = failing_over();
        metadata.mark_replicas_out_of_sync(FAILED);
        assert_eq!(metadata.in_sync_replica_nodes(FAILED), [TARGET]);
    }

    #[test]
    fn the_standbys_of_source_and_target_are_promoted_only_after_the_failover() {
        for node in [FAILED, TARGET] {
            let mut metadata = failing_over();
            let mut apply = |command| metadata.apply(command);
            let about_node = |command| MetadataCommand::Standby { node, command };
            let (connstr, name, incarnation) =
                ("host=standby".into(), || "s".to_owned(), INCARNATION);
            apply(MetadataCommand::Ddl(DdlCommand::BeginIncarnation { node, incarnation }));
            apply(about_node(StandbyCommand::Add { connstr, name: name() }));
            let (is_in_sync, note, reads) = (true, 1, LogVersion::OURS);
            apply(about_node(StandbyCommand::NoteSync {
                incarnation,
                name: name(),
                is_in_sync,
                note,
                reads,
            }));
            apply(MetadataCommand::MarkDown { node });
            let promote = || {
                about_node(StandbyCommand::TakePlace { incarnation: Incarnation(11), name: name() })
            };
            assert_eq!(apply(promote()), Outcome::Refused(Refusal::TakenOver { id: FAILED }));
            apply(about_failed(ReplicaCommand::EndTakeover));
            assert_eq!(apply(promote()), Outcome::Applied);
        }
    }

    #[test]
    fn no_outcome_is_recorded_once_the_failed_node_has_another_server() {
        let mut metadata = cluster();
        metadata.apply(MetadataCommand::MarkDown { node: FAILED });
        metadata.apply(about_failed(ReplicaCommand::BeginTakeover));
        metadata.mark_replicas_out_of_sync(FAILED);
        assert!(matches!(metadata.apply(record(5)), Outcome::Refused(_)));
    }

    #[test]
    fn no_removal_loses_replicas_in_sync_unless_their_node_is_given_up() {
        use RemovalObstacle::{ActiveWithReplicas, FailoverOf, OwnFailover};
        let mut metadata = cluster();
        assert_eq!(metadata.removal_obstacle(FAILED, true), Some(ActiveWithReplicas));
        assert_eq!(metadata.removal_obstacle(FAILED, false), None);
        assert_eq!(metadata.removal_obstacle(TARGET, true), None);
        metadata.apply(MetadataCommand::MarkDown { node: FAILED });
        assert_eq!(metadata.removal_obstacle(FAILED, true), Some(OwnFailover));
        assert_eq!(metadata.removal_obstacle(FAILED, false), Some(OwnFailover));
        let kind = JobKind::RemoveNode { node: TARGET, force: true };
        let (key, owner) = ("k".to_owned(), "alice".to_owned());
        let submit = JobCommand::Submit { key, kind, owner, home: TARGET, at: 0 };
        metadata.apply(MetadataCommand::Job(submit));
        assert_eq!(metadata.removal_obstacle(TARGET, true), Some(FailoverOf(FAILED)));
        metadata.apply(MetadataCommand::MarkDown { node: TARGET });
        assert_eq!(metadata.removal_obstacle(TARGET, true), None);
    }
}
