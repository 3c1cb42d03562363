//! Applies the last changes of a node before its replicas are promoted.

use cluster::metadata::Metadata;
use cluster::txn::{Gid, Incarnation};
use cluster::{NodeId, PartitionNumber, TableId};
use pg::wait::WaitEvent;
use pg::{OrRaise, Report, query, wait};
use pgrx::prelude::*;

use super::applier::Applier;
use super::journal::Journal;
use super::{decisions, local, receiver};
use crate::catalog::{ActingAs, registry};
use crate::node::log_client::confirmed_metadata;
use crate::timeouts::{JOURNAL_RELEASE_POLL_INTERVAL, JOURNAL_RELEASE_TIMEOUT};
use crate::txn::recovery::{decided_elsewhere, mark_finishing, record_outcome};

/// Applies everything that was received from `source`, and returns the complete replicas. `lost_incarnation` is the one
/// in which the source failed, or 0 for a planned switchover. After a failure its transactions are resolved, too.
#[pg_extern(sql = false)]
fn finish_replicas(source: i32, lost_incarnation: i64) -> String {
    let lost = (lost_incarnation != 0).then_some(Incarnation(lost_incarnation as u64));
    let finished = finish(NodeId(source as u32), lost).or_raise();
    let held = finished.into_iter().map(|(group, partition)| (group.0, partition.0));
    serde_json::json!(held.collect::<Vec<_>>()).to_string()
}

fn finish(
    source: NodeId,
    lost: Option<Incarnation>,
) -> Result<Vec<(TableId, PartitionNumber)>, Report> {
    mark_finishing(source)?;
    let failure = lost
        .map(|incarnation| fenced(source).map(|metadata| (metadata, incarnation)))
        .transpose()?;
    receiver::end(source)?;
    local::watch();
    let opened = open_journal(source).and_then(|it| Ok((Applier::begin(source, &it)?, it)));
    let (mut applier, mut journal) = match opened {
        // None of these replicas is complete. Their tables stay: they may be all that is left.
        Err(report) if report.code == PgSqlErrorCode::ERRCODE_DATA_CORRUPTED => {
            warning!("shardman: replicas of node {source} are not promoted: {}", report.message);
            return Ok(Vec::new());
        }
        opened => opened?,
    };
    applier.apply(&mut journal, || false, &mut |_| {
        pgrx::check_for_interrupts();
        Ok(())
    })?;
    let held = local::all()?.into_iter().filter(|held| held.source == source && held.is_complete);
    let held: Vec<_> = held.map(|held| (held.group, held.partition)).collect();
    // A node that has given its replicas up has lost the source's decisions with them.
    let has_decisions = !held.is_empty()
        || (!registry()?.has_partitions(source) && decisions::copied()?.contains(&source));
    if let Some((metadata, incarnation)) = failure.filter(|_| has_decisions) {
        // The source may have been restarted since an earlier attempt.
        let incarnation =
            metadata.failover_outcome(source).map_or(incarnation, |outcome| outcome.incarnation);
        if !record_outcome(&metadata, source, incarnation)? {
            return Err(not_fenced(source));
        }
        if !held.is_empty() && !is_resolved(source, incarnation.0 as i64)? {
            end_prepared(source, &mut applier, &mut journal)?;
            record_resolved(source, incarnation.0 as i64)?;
        }
    }
    Ok(held)
}

/// The current metadata, once it is certain that nothing more is received from `source`: the node cannot
/// return, and this node starts no worker for it.
fn fenced(source: NodeId) -> Result<Metadata, Report> {
    let metadata = confirmed_metadata()?;
    let is_active = registry()?.member(source).is_some_and(|member| member.is_active);
    if metadata.is_failing_over(source) && !is_active {
        return Ok(metadata);
    }
    Err(not_fenced(source))
}

fn not_fenced(source: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("node {source} is not fenced for a failover"),
    )
    .hint("This is tried again while the node is down.")
}

/// Resolves the transactions that are still prepared on `source`, including those that it has coordinated itself.
fn end_prepared(
    source: NodeId,
    applier: &mut Applier,
    journal: &mut Journal,
) -> Result<(), Report> {
    for text in applier.prepared() {
        let is_committed = match Gid::parse(&text) {
            Some(gid) => decided_elsewhere(&gid, source)?.ok_or_else(|| undecided(&text))?,
            // The cluster did not prepare this transaction, so no node knows its outcome.
            None => false,
        };
        applier.end_prepared(journal, &text, is_committed)?;
    }
    Ok(())
}

/// Whether an earlier attempt has resolved all transactions of the failed incarnation.
fn is_resolved(source: NodeId, lost_incarnation: i64) -> Result<bool, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let is_resolved = query::get_one::<bool>(
        "SELECT EXISTS (SELECT FROM shardman.replica_source
                        WHERE node_id = $1 AND lost_life = $2)",
        &[(source.0 as i32).into(), lost_incarnation.into()],
    )?;
    Ok(is_resolved == Some(true))
}

fn record_resolved(source: NodeId, lost_incarnation: i64) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let sql = "UPDATE shardman.replica_source SET lost_life = $2 WHERE node_id = $1";
    query::update(sql, &[(source.0 as i32).into(), lost_incarnation.into()])
}

/// Waits for the worker that has the journal open to end.
fn open_journal(source: NodeId) -> Result<Journal, Report> {
    let is_in_use = |report: &Report| report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE;
    wait::retry(
        WaitEvent::ReplicaApply,
        JOURNAL_RELEASE_TIMEOUT,
        JOURNAL_RELEASE_POLL_INTERVAL,
        is_in_use,
        || Journal::open(source),
    )
}

fn undecided(gid: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("transaction \"{gid}\" is not decided yet"),
    )
    .detail("It has written to a partition that is failing over, and its coordinator is down or still at work.")
}
