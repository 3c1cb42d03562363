//! The last changes of a node that is lost.

use std::time::{Duration, Instant};

use cluster::txn::Gid;
use cluster::{NodeId, PartitionNumber, TableId};
use pgrx::prelude::*;

use super::applying::Applier;
use super::held;
use super::journal::Journal;
use super::receiver;
use crate::catalog::ActingAs;
use crate::recovery::decided_elsewhere;
use crate::report::{OrRaise, Report};

/// For the worker that receives changes to end.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(20);

/// Brings everything into the replicas that was received of a node, and returns which are complete.
/// Of one that was lost in a life, if that is not 0, nothing more comes.
#[pg_extern(sql = false)]
fn finish_replicas(source: i32, lost_life: i64) -> String {
    let finished = finish(NodeId(source as u32), lost_life).or_raise();
    let held = finished.into_iter().map(|(group, partition)| (group.0, partition.0));
    serde_json::to_string(&held.collect::<Vec<_>>()).unwrap_or_default()
}

fn finish(source: NodeId, lost_life: i64) -> Result<Vec<(TableId, PartitionNumber)>, Report> {
    if lost_life == 0 {
        receiver::end(source)?;
    }
    held::watch();
    let mut journal = open_journal(source)?;
    let mut applier = Applier::begin(source, &journal)?;
    applier.apply(&mut journal, || false, &mut |_| {
        pgrx::check_for_interrupts!();
        Ok(())
    })?;
    if lost_life != 0 && !has_ended(source, lost_life)? {
        end_prepared(&mut applier, &mut journal)?;
        note_end(source, lost_life)?;
    }
    let held = held::all()?.into_iter().filter(|held| held.source == source && held.is_complete);
    Ok(held.map(|held| (held.group, held.partition)).collect())
}

/// What is still prepared over there ends as its coordinator has decided, and so does what the node
/// itself has coordinated.
fn end_prepared(applier: &mut Applier, journal: &mut Journal) -> Result<(), Report> {
    for text in applier.prepared() {
        let is_committed = match Gid::parse(&text) {
            Some(gid) => decided_elsewhere(&gid)?.ok_or_else(|| undecided(&text))?,
            // Not of the cluster: nobody can say.
            None => false,
        };
        applier.end_prepared(journal, &text, is_committed)?;
    }
    Ok(())
}

/// Whether an earlier attempt has ended all transactions of the node's life.
fn has_ended(source: NodeId, lost_life: i64) -> Result<bool, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let has_ended = Spi::get_one_with_args::<bool>(
        "SELECT EXISTS (SELECT FROM shardman.replica_source
                        WHERE node_id OPERATOR(pg_catalog.=) $1 AND lost_life OPERATOR(pg_catalog.=) $2)",
        &[(source.0 as i32).into(), lost_life.into()],
    )?;
    Ok(has_ended == Some(true))
}

fn note_end(source: NodeId, lost_life: i64) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run_with_args(
        "UPDATE shardman.replica_source SET lost_life = $2 WHERE node_id OPERATOR(pg_catalog.=) $1",
        &[(source.0 as i32).into(), lost_life.into()],
    )?)
}

/// Waits for the worker that has it: it ends when the node is down.
fn open_journal(source: NodeId) -> Result<Journal, Report> {
    let begun = Instant::now();
    loop {
        match Journal::open(source) {
            Err(report)
                if report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE
                    && begun.elapsed() < ENDS_WITHIN =>
            {
                crate::jobs::pause(PAUSE);
            }
            other => return other,
        }
    }
}

fn undecided(gid: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("transaction \"{gid}\" is not decided yet"),
    )
    .detail("It has written to a partition that is to go on from its replica.")
}

/// What a node that was lost has decided about a transaction that it coordinated in that life or
/// before, if this node knows.
pub fn decision_of_lost(gid: &Gid) -> Result<Option<bool>, Report> {
    if !held::are_possible() {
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
            (gid.transaction.life.0 as i64).into(),
            (gid.transaction.xid as i64).into(),
        ],
    )?;
    Ok(decided)
}
