//! Moves of partitions, by the real steps of `cluster::rebalance::cut_over`. The destination drives them.

use std::collections::BTreeSet;

use cluster::NodeId;
use cluster::ddl_log::{EntryKind, TokenHolder};
use cluster::metadata::Zones;
use cluster::rebalance::{Cutover, Relocation, cut_over};
use cluster::sharding::{Place, after_move};

use crate::coordinator::Transaction;
use crate::executor::Time;
use crate::postgres::{Partition, Position, Row};
use crate::process::{Error, Process, require};
use crate::replicas::{GROUP, copy_decisions, number};
use crate::schema::{Change, Transfer};
use crate::world::Safeguard;

const SYNC_TIMEOUT: Time = 3000;

/// Makes one attempt to move a partition to this node.
pub async fn move_here(process: &Process, partition: Partition) -> Result<(), Error> {
    let (source, destination) = (process.schema.placement[partition], process.id);
    require(source != destination, "the partition is here already")?;
    let replica_nodes = choose_replica_nodes(process, partition, source);
    for node in &replica_nodes {
        copy_decisions(process, *node);
        let streams = &mut process.node().disk.streams;
        streams.get_mut(node).ok_or(Error::Refused("no stream"))?.partitions.insert(partition);
    }
    let since = process.node().disk.wal.len();
    let mut driver = Driver {
        process: process.clone(),
        request: process.request_ddl_lock(),
        transfer: Transfer { partition, source, destination, replica_nodes: Some(replica_nodes) },
        since,
        rows: BTreeSet::new(),
        kind: EntryKind::Complete,
        transaction: None,
    };
    process.world.executor.wait_until(SYNC_TIMEOUT, || driver.are_in_sync()).await;
    let (group, partition, stays, follows) = (GROUP, number(partition), false, None);
    let relocation = Relocation { job: 1, group, partition, source, destination, stays, follows };
    let work = async {
        require(cut_over(&mut driver, &relocation).await?, "the move is not wanted any more")?;
        let kind = driver.kind;
        driver.transaction().commit_change(kind).await
    };
    let result = work.await;
    if let Some(transaction) = driver.transaction {
        transaction.end(result).await;
    }
    process.release_ddl_lock(driver.request).await;
    result
}

fn choose_replica_nodes(process: &Process, partition: Partition, source: NodeId) -> Vec<NodeId> {
    let (destination, partition) = (process.id, number(partition));
    let of = |node| Process::new(&process.world, node).own_partitions();
    let mut all = of(destination);
    all.extend(of(source).into_iter().filter(|it| it.partition == partition));
    let (moved, active) = (
        Place { group: GROUP, partition, source, destination },
        process.catalog.metadata.active_nodes(),
    );
    after_move(&all, moved, &active, &Zones::default())
}

struct Driver {
    process: Process,
    request: TokenHolder,
    transfer: Transfer,
    /// The destination's position before which the streams bring nothing for the new replicas.
    since: Position,
    /// What each copy has.
    rows: BTreeSet<Row>,
    kind: EntryKind,
    transaction: Option<Transaction>,
}

impl Driver {
    fn transaction(&mut self) -> &mut Transaction {
        self.transaction.as_mut().expect("the destination is locked first")
    }

    fn are_in_sync(&self) -> bool {
        let metadata = &self.process.applied().metadata;
        let in_sync = metadata.in_sync_replica_nodes(self.transfer.destination);
        metadata.in_sync_replica_nodes(self.transfer.source).is_empty()
            || self.transfer.replica_nodes.iter().flatten().all(|node| in_sync.contains(node))
    }

    async fn catch_up(&mut self) -> Result<(), Error> {
        self.process.step().await;
        let partition = self.transfer.partition;
        let read = async move |it: Process| {
            let rows = it.node().disk.tables.rows.get(&partition).cloned();
            rows.ok_or(Error::Refused("the partition has moved"))
        };
        self.rows = self.process.call(self.transfer.source, read).await?;
        Ok(())
    }
}

impl Cutover for Driver {
    type Error = Error;

    async fn lock_ddl(&mut self) -> Result<(), Error> {
        self.process = self.process.await_ddl_lock(self.request).await?;
        Ok(())
    }

    async fn is_still_wanted(&mut self) -> Result<bool, Error> {
        let (process, Transfer { partition, source, .. }) = (&self.process, &self.transfer);
        require(process.others().len() + 1 == process.world.ids.len(), "a node is down")?;
        Ok(process.schema.placement[*partition] == *source
            && Some(choose_replica_nodes(process, *partition, *source))
                == self.transfer.replica_nodes)
    }

    async fn hold_off_failover(&mut self) -> Result<(), Error> {
        if self.process.world.has(Safeguard::CutoverLeavesIntent) {
            self.kind = EntryKind::Intent;
        }
        Ok(())
    }

    async fn get_ready(&mut self) -> Result<(), Error> {
        self.catch_up().await
    }

    async fn lock_tables(&mut self, node: NodeId) -> Result<(), Error> {
        self.process.step().await;
        if node != self.process.id {
            return self.transaction().change_on(node).await;
        }
        let token = self.process.token.expect("the DDL lock");
        let change = Change { token, transfers: vec![self.transfer.clone()] };
        self.transaction = Some(Transaction::begin_change(&self.process, &change).await?);
        Ok(())
    }

    async fn apply_last_changes(&mut self) -> Result<(), Error> {
        self.catch_up().await
    }

    async fn check_replicas(&mut self) -> Result<(), Error> {
        require(self.are_in_sync(), "a replica node is not in sync")
    }

    async fn replace_tables(&mut self) -> Result<(), Error> {
        let (process, since) = (self.process.clone(), self.since);
        let Transfer { partition, source, destination, replica_nodes } = self.transfer.clone();
        for node in process.world.ids.iter().filter(|it| ![source, destination].contains(it)) {
            self.transaction().change_on(*node).await?;
        }
        for node in replica_nodes.into_iter().flatten() {
            let rows = self.rows.clone();
            // The copy takes the destination's rows from now on, and counts as a replica when the cutover commits here.
            let adopt = async move |it: Process| {
                let mut node = it.node();
                let replicas = node.disk.replicas.get_mut(&destination);
                let replicas = replicas.filter(|it| it.received >= since);
                replicas.ok_or(Error::Refused("no stream"))?.tables.rows.insert(partition, rows);
                Ok(())
            };
            process.call(node, adopt).await?;
        }
        let rows = self.rows.clone();
        self.transaction().attach(partition, rows);
        Ok(())
    }
}
