//! Transactions whose coordinator has failed over to its replicas.
//!
//! The promotion target's copy of the decision rows settles them. It is put into the metadata log, so that every node
//! follows it, whenever that node checks: the failed node too, when it returns.

use std::collections::BTreeSet;

use cluster::NodeId;
use cluster::metadata::{FailoverOutcome, LogVersion, Metadata, MetadataCommand, ReplicaCommand};
use cluster::txn::{Gid, Incarnation, Listing};
use pg::Report;
use pgrx::prelude::*;

use super::decision::{decisions, delete_decisions, replicated_decisions};
use super::nodes::Sessions;
use crate::catalog::{ActingAs, catalog, queries, registry, replica_levels};
use crate::node::identity::my_identity;
use crate::node::log_client::{confirmed_metadata, local_metadata, propose};

/// The first version of the log that can record the outcome of a failover.
const RECORDS_OUTCOMES: LogVersion = LogVersion(3);

/// Whether a failover of its coordinator has committed a transaction; `None` if no failover has
/// settled it. A part of the transaction must have been seen prepared before the call.
pub fn decided_by_failover(gid: &Gid) -> Result<Option<bool>, Report> {
    if gid.token.is_some() || replica_levels::levels()?.is_empty() {
        return Ok(None);
    }
    let coordinator = gid.transaction.coordinator;
    let mut metadata = local_metadata()?;
    if metadata.version() < RECORDS_OUTCOMES {
        return decision_of_lost(gid);
    }
    // The coordinator may have returned and begun this transaction since this node's copy of the
    // metadata was current. The coordinator itself begins none before its own copy says so.
    if metadata.failover_outcome(coordinator).is_some() && coordinator != my_identity()?.node_id {
        metadata = confirmed_metadata()?;
    }
    Ok(metadata.failover_outcome(coordinator).map(|outcome| outcome.commits(gid.transaction)))
}

/// Makes this node the promotion target of `failed`, unless the log has one already. Everything that
/// was received from that node must have been applied.
pub fn record_outcome(
    metadata: &Metadata,
    failed: NodeId,
    incarnation: Incarnation,
) -> Result<(), Report> {
    if metadata.version() < RECORDS_OUTCOMES || metadata.failover_outcome(failed).is_some() {
        return Ok(());
    }
    let target = my_identity()?.node_id;
    let outcome = FailoverOutcome { target, incarnation, committed: unfinished_commits(failed)? };
    let command = ReplicaCommand::RecordOutcome(outcome);
    propose(MetadataCommand::Replicas { node: failed, command })
}

/// The committed transactions of `failed` that may still be prepared somewhere. The others are left
/// out to keep the log entry small.
fn unfinished_commits(failed: NodeId) -> Result<BTreeSet<(Incarnation, u64)>, Report> {
    let decided = replicated_decisions(failed)?;
    let (registry, mut sessions, mut listing) =
        (registry()?, Sessions::default(), Listing::default());
    let takes_part = |node| decided.iter().any(|it| it.participants.contains(&node));
    for member in registry.members().iter().filter(|it| it.is_active && takes_part(it.id)) {
        // The transactions of a node that does not answer count as unfinished.
        if let Err(report) = sessions.survey(member, &mut listing) {
            log!("shardman: could not look at node {}: {}", member.id, report.message);
        }
    }
    let is_member = |node| registry.member(node).is_some();
    let unfinished =
        decided.iter().filter(|it| !listing.settles(it.transaction, &it.participants, is_member));
    Ok(unfinished.map(|it| (it.transaction.incarnation, it.transaction.xid)).collect())
}

/// Deletes this node's decision rows that its failover has overruled. To be committed before the node
/// becomes active again, since the log forgets the outcome then.
pub fn forget_overruled_decisions() -> Result<(), Report> {
    let (me, metadata) = (my_identity()?.node_id, local_metadata()?);
    let Some(outcome) = metadata.failover_outcome(me) else { return Ok(()) };
    // A server that was frozen may still have a commit under way, whose row is not visible yet.
    let is_committing = queries::look_up_pinned::<bool>(
        "SELECT true FROM pg_locks
         WHERE relation = $1 AND mode = 'RowExclusiveLock'
           AND pid <> pg_backend_pid()",
        &[catalog(c"commit_decision")?.into()],
    )?;
    if is_committing.is_some() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            "this node cannot return before its last transactions have ended",
        )
        .hint("This is tried again."));
    }
    let own = decisions()?.into_iter().map(|it| it.transaction).filter(|it| it.coordinator == me);
    delete_decisions(&own.filter(|transaction| !outcome.commits(*transaction)).collect::<Vec<_>>())
}

/// What a failed node has decided about a transaction that it coordinated up to the incarnation in which it failed, if
/// this node knows. Only for clusters with nodes of release 0.2.0, whose metadata log cannot record the outcome of a
/// failover.
pub fn decision_of_lost(gid: &Gid) -> Result<Option<bool>, Report> {
    if !replica_levels::are_possible() {
        return Ok(None);
    }
    let _acting = ActingAs::owner_of_the_catalogs();
    let decided = Spi::get_one_with_args::<bool>(
        "SELECT (SELECT EXISTS (SELECT FROM shardman_replica.commit_decision AS d
                                WHERE d.coordinator OPERATOR(pg_catalog.=) $1
                                  AND d.life OPERATOR(pg_catalog.=) $2 AND d.xid OPERATOR(pg_catalog.=) $3)
                 FROM shardman.replica_source
                 WHERE node_id OPERATOR(pg_catalog.=) $1 AND lost_life OPERATOR(pg_catalog.>=) $2)",
        &[
            (gid.transaction.coordinator.0 as i32).into(),
            (gid.transaction.incarnation.0 as i64).into(),
            (gid.transaction.xid as i64).into(),
        ],
    )?;
    Ok(decided)
}
