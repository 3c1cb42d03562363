//! What must hold, whatever happens.

use std::collections::BTreeSet;
use std::iter::Sum;
use std::rc::Rc;

use cluster::TokenId;
use cluster::txn::Gid;

use crate::postgres::{Partition, Row};
use crate::process::{Error, Process};
use crate::world::World;

/// What clients have done and were told.
#[derive(Default)]
pub struct History {
    /// The partitions and the result of each transaction.
    transactions: Vec<(Vec<Partition>, Result<(), Error>)>,
    seen: Vec<bool>,
    fault: Option<String>,
    /// The schema changes whose coordinator has learned their outcome.
    pub changes: Vec<(TokenId, bool)>,
    pub promotions: u64,
    /// How often a follower has settled the transactions of a node without partitions.
    pub without_partitions: u64,
    pub promoted_standbys: u64,
    pub given_up_standbys: u64,
    pub moves: u64,
    pub old_copies: u64,
}

impl History {
    pub fn begin(&mut self, partitions: &[Partition]) -> Row {
        self.transactions.push((partitions.to_vec(), Err(Error::NoAnswer)));
        self.seen.push(false);
        self.transactions.len() - 1
    }

    pub fn end(&mut self, row: Row, result: Result<(), Error>) {
        self.transactions[row].1 = result;
    }

    pub fn see(&mut self, rows: &BTreeSet<Row>) {
        rows.iter().for_each(|row| self.seen[*row] = true);
    }

    pub fn fail(&mut self, fault: String) {
        self.fault.get_or_insert(fault);
    }
}

/// What has happened in one or more runs.
#[derive(Debug, Default)]
pub struct Summary {
    pub acknowledged: u64,
    /// Transactions whose client got no answer.
    pub unknown: u64,
    pub promotions: u64,
    pub lost_disks: u64,
    /// Failovers of nodes without partitions.
    pub without_partitions: u64,
    pub promoted_standbys: u64,
    pub given_up_standbys: u64,
    pub moves: u64,
    pub old_copies: u64,
}

impl Sum for Summary {
    fn sum<I: Iterator<Item = Summary>>(all: I) -> Summary {
        all.fold(Summary::default(), |sum, it| Summary {
            acknowledged: sum.acknowledged + it.acknowledged,
            unknown: sum.unknown + it.unknown,
            promotions: sum.promotions + it.promotions,
            lost_disks: sum.lost_disks + it.lost_disks,
            without_partitions: sum.without_partitions + it.without_partitions,
            promoted_standbys: sum.promoted_standbys + it.promoted_standbys,
            given_up_standbys: sum.given_up_standbys + it.given_up_standbys,
            moves: sum.moves + it.moves,
            old_copies: sum.old_copies + it.old_copies,
        })
    }
}

/// What is not well yet; `None` if all nodes serve, and nothing is left to recover.
pub fn trouble(world: &Rc<World>) -> Option<String> {
    let (latest, lost) = (world.latest(), world.faults.borrow().lost);
    world.ids.iter().find_map(|&id| {
        let process = Process::new(world, id);
        let trouble = if latest.metadata.is_failing_over(id) {
            "is failing over"
        } else if Some(id) == lost {
            latest.schema.placement.contains(&id).then_some("has lost partitions")?
        } else if !world.is_up(id) || !process.is_serving() {
            "does not serve"
        } else if *process.schema != latest.schema || !process.is_current() {
            "has another schema than the log"
        } else if !latest.schema.placement.contains(&id)
            && latest.metadata.in_sync_replica_nodes(id).is_empty()
        {
            "has neither partitions nor a follower"
        } else if !process.node().disk.tables.prepared.is_empty() {
            "has a prepared transaction"
        } else {
            let is_writing = process.node().memory.backends.values().any(|it| !it.is_worker);
            is_writing.then_some("has an open transaction")?
        };
        let prepared: Vec<_> =
            world.node(id).disk.tables.prepared.keys().map(Gid::to_string).collect();
        Some(format!("node {id} {trouble} after healing, with {prepared:?} prepared"))
    })
}

/// Compares the rows with what the clients were told and have seen.
pub fn verdict(world: &World, trouble: Option<String>) -> Result<Summary, String> {
    let (history, latest) = (world.history.take(), world.latest());
    if let Some(fault) = history.fault.or(trouble) {
        return Err(fault);
    }
    let is_wrong =
        |(token, is_committed): &&_| latest.schema.changes.contains(token) != *is_committed;
    if let Some((token, _)) = history.changes.iter().find(is_wrong) {
        return Err(format!("schema change {token} has not ended as its client was answered"));
    }
    let lost_disks = world.faults.borrow().lost.is_some().into();
    let mut summary = Summary {
        promotions: history.promotions,
        moves: history.moves,
        old_copies: history.old_copies,
        lost_disks,
        without_partitions: history.without_partitions,
        promoted_standbys: history.promoted_standbys,
        given_up_standbys: history.given_up_standbys,
        ..Summary::default()
    };
    for (row, (partitions, result)) in history.transactions.iter().enumerate() {
        let has_row = |it: &&Partition| {
            world.node(latest.schema.placement[**it]).disk.tables.rows[it].contains(&row)
        };
        let fault = match (partitions.iter().filter(has_row).count(), result) {
            (0, Ok(())) => "was acknowledged, and is lost",
            (0, _) if history.seen[row] => "was seen, and is lost",
            (kept, _) if kept > 0 && kept < partitions.len() => "is kept in part",
            (1.., Err(Error::Refused(_))) => "was refused, and is kept",
            _ => {
                summary.acknowledged += u64::from(result.is_ok());
                summary.unknown += u64::from(*result == Err(Error::NoAnswer));
                continue;
            }
        };
        return Err(format!("transaction {row} {fault}"));
    }
    Ok(summary)
}
