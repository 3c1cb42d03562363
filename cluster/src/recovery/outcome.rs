//! Transactions whose coordinator has failed over to its replicas.
//!
//! The promotion target's copy of the decision rows settles them. It is put into the metadata log, so that every node
//! follows it, whenever that node checks: the failed node too, when it returns.

use super::server::{Failure, Server, member, survey};
use crate::NodeId;
use crate::ddl_log::DdlPosition;
use crate::metadata::{FailoverOutcome, LogVersion, Metadata, MetadataCommand, ReplicaCommand};
use crate::txn::{CoordinatorRecord, Gid, Incarnation, Listing, Verdict, decide};

/// The first version of the log that can record the outcome of a failover.
pub(super) const RECORDS_OUTCOMES: LogVersion = LogVersion(3);

/// A step of a node's failover that was decided by `metadata`. The log refuses it if any node has been marked down or
/// has returned since: a process that was frozen must not take it in a later failover.
pub(super) fn step_of(
    metadata: &Metadata,
    node: NodeId,
    command: ReplicaCommand,
) -> MetadataCommand {
    let step = MetadataCommand::Replicas { node, command };
    match metadata.version() >= RECORDS_OUTCOMES {
        true => MetadataCommand::InEpoch(metadata.epoch(), Box::new(step)),
        false => step,
    }
}

/// Whether a failover of its coordinator has committed a transaction; `None` if no failover has
/// settled it. A part of the transaction must have been seen prepared before the call.
pub async fn decided_by_failover<S: Server>(
    server: &mut S,
    gid: &Gid,
) -> Result<Option<bool>, S::Error> {
    if gid.token.is_some() || !server.has_replicas()? {
        return Ok(None);
    }
    let coordinator = gid.transaction.coordinator;
    let mut metadata = server.local_metadata().await?;
    if metadata.version() < RECORDS_OUTCOMES {
        return server.decision_as_target(gid).await;
    }
    // The coordinator may have returned and begun this transaction since this node's copy of the
    // metadata was current. The coordinator itself begins none before its own copy says so.
    if metadata.failover_outcome(coordinator).is_some() && coordinator != server.id() {
        metadata = server.confirmed_metadata().await?;
    }
    Ok(metadata.failover_outcome(coordinator).map(|outcome| outcome.commits(gid.transaction)))
}

/// What becomes of the parts of a transaction that this node has coordinated. `record` must have been read before this
/// node's followers confirmed its WAL: the node stops waiting for them when it learns of its failover.
pub(super) async fn decide_own<S: Server>(
    server: &mut S,
    gid: &Gid,
    record: CoordinatorRecord,
) -> Result<Verdict, S::Error> {
    // Before this server is recognised the metadata log does not answer it.
    if server.is_confirmed()
        && let Some(is_committed) = decided_by_failover(server, gid).await?
    {
        return Ok(if is_committed { Verdict::Commit } else { Verdict::Rollback });
    }
    // The node may have returned since the row was read. The log has then forgotten the outcome of its failover, and
    // the row is deleted if that has overruled it.
    let has_decision = record.has_decision && server.decision(gid.transaction).await?.is_some();
    Ok(decide(CoordinatorRecord { has_decision, ..record }, true))
}

/// Makes this node the promotion target of `failed`, unless the log has one already. Everything that
/// was received from that node must have been applied. False if the situation has changed since `metadata`.
pub async fn record_outcome<S: Server>(
    server: &mut S,
    metadata: &Metadata,
    failed: NodeId,
    incarnation: Incarnation,
) -> Result<bool, S::Error> {
    if metadata.version() < RECORDS_OUTCOMES || metadata.failover_outcome(failed).is_some() {
        return Ok(true);
    }
    let mut decided = server.replicated_decisions(failed).await?;
    let (members, mut listing) = (server.members(), Listing::default());
    let takes_part = |node| decided.iter().any(|it| it.participants.contains(&node));
    for participant in members.iter().filter(|it| it.is_active && takes_part(it.id)) {
        // The transactions of a node that does not answer count as unfinished.
        if let Err(error) = survey(server, participant.id, &mut listing).await {
            server.log(&format!("could not look at node {}: {}", participant.id, error.message()));
        }
    }
    let intents = server.pending_intents(failed).await?;
    // Transactions of which nothing is open are left out to keep the log entry small.
    let is_member = |node| member(&members, node).is_some();
    decided.retain(|it| {
        intents.contains(&it.transaction)
            || !listing.settles(it.transaction, &it.participants, is_member)
    });
    let committed = decided.iter().map(|it| (it.transaction.incarnation, it.transaction.xid));
    let outcome =
        FailoverOutcome { target: server.id(), incarnation, committed: committed.collect() };
    server.propose(step_of(metadata, failed, ReplicaCommand::RecordOutcome(outcome))).await
}

/// Deletes this node's decision rows that its failover has overruled, and returns the command that makes it active at
/// `position`. The deletion has to be committed first, since the log forgets the outcome then. `None` if the node cannot
/// return yet.
pub async fn prepare_return<S: Server>(
    server: &mut S,
    position: DdlPosition,
) -> Result<Option<MetadataCommand>, S::Error> {
    let (node, metadata) = (server.id(), server.local_metadata().await?);
    let outcome = metadata.failover_outcome(node);
    if let Some(outcome) = outcome {
        // A server that was frozen may still have a commit under way, whose row is not visible yet.
        if server.is_deciding().await? {
            return Ok(None);
        }
        let decided = server.decisions().await?.into_iter().map(|it| it.transaction);
        let overruled: Vec<_> =
            decided.filter(|it| it.coordinator == node && !outcome.commits(*it)).collect();
        server.delete_decisions(&overruled).await?;
    }
    Ok(Some(MetadataCommand::ReturnNode { node, position, follows_outcome: outcome.is_some() }))
}
