//! Replicas: building them, receiving their changes, and the steps of their promotion.

use cluster::ddl_log::{DdlPosition, EntryKind};
use cluster::metadata::Zones;
use cluster::recovery::{FailoverDriver, Log, Replica, Server, decided_elsewhere, record_outcome};
use cluster::sharding::{DecisionCopy, Place, Replicated, decision_followers, missing};
use cluster::txn::Incarnation;
use cluster::{NodeId, PartitionNumber, TableId, TokenId};

use crate::executor::Time;
use crate::postgres::{Partition, Record, Replicas, Tables};
use crate::process::{Error, Process, require};
use crate::schema::Transfer;
use crate::world::Safeguard;

pub const GROUP: TableId = TableId(1);
const POLL_INTERVAL: Time = 40;
const REBUILD_INTERVAL: Time = 500;

pub fn number(partition: Partition) -> PartitionNumber {
    PartitionNumber(partition as u16)
}

impl Process {
    /// The partitions of a node, with no replicas listed.
    pub fn replicated(&self, node: NodeId) -> Vec<Replicated> {
        let schema = self.again().schema;
        let own = schema.placement.iter().enumerate().filter(|(_, owner)| **owner == node);
        let (group, wanted) = (GROUP, self.world.replicas);
        own.map(|(at, _)| Replicated {
            group,
            partition: number(at),
            node,
            replicas: Vec::new(),
            wanted,
        })
        .collect()
    }

    /// This node's partitions with their replicas.
    pub fn own_partitions(&self) -> Vec<Replicated> {
        let mut all = self.replicated(self.id);
        for (node, stream) in &self.node().disk.streams {
            let sent =
                all.iter_mut().filter(|it| stream.partitions.contains(&it.partition.0.into()));
            sent.for_each(|partition| partition.replicas.push(*node));
        }
        all
    }

    /// The nodes that are to follow this one because it has no partitions.
    pub fn decision_followers(&self) -> Vec<NodeId> {
        let Process { catalog, schema, .. } = self.again();
        if schema.placement.contains(&self.id) || !catalog.is_active(self.id) {
            return Vec::new();
        }
        let active = catalog.metadata.active_nodes();
        decision_followers(self.id, self.world.replicas, &active, &Zones::default())
    }

    /// What `node` answers; `None` if it is down, is not recognised or does not answer.
    async fn ask_about<T: 'static>(
        &self,
        node: NodeId,
        question: impl FnOnce(&Process) -> T + 'static,
    ) -> Option<T> {
        if !self.again().catalog.is_active(node) {
            return None;
        }
        let answer = async move |it: Process| Ok(it.is_recognised()?.then(|| question(&it)));
        self.call(node, answer).await.ok().flatten()
    }

    fn decisions_of(&self, source: NodeId) -> DecisionCopy {
        match self.node().disk.replicas.get(&source) {
            None => DecisionCopy::Missing,
            Some(replicas) if replicas.tables.rows.is_empty() => DecisionCopy::Complete,
            Some(_) => DecisionCopy::WithReplica,
        }
    }

    pub fn held_of(&self, source: NodeId) -> Vec<Replica> {
        let node = self.node();
        let held = node.disk.replicas.get(&source).into_iter().flat_map(|it| it.tables.rows.keys());
        let held = held.filter(|it| node.disk.tables.schema.placement[**it] == source);
        held.map(|partition| (GROUP, number(*partition))).collect()
    }
}

/// Builds the missing replicas of this node's partitions, one after the other.
pub async fn rebuild(process: Process) {
    let world = &process.world;
    loop {
        process.sleep(REBUILD_INTERVAL).await;
        process.decision_followers().into_iter().for_each(|node| copy_decisions(&process, node));
        let (catalog, all) = (process.again().catalog, process.own_partitions());
        if all.iter().all(|it| it.replicas.len() >= it.wanted.into()) || !process.is_serving() {
            continue;
        }
        let missing = missing(&all, &catalog.metadata.active_nodes(), &Zones::default());
        if let Some(place) = world.executor.choose(&missing) {
            build(&process, place.partition.0.into(), place.destination);
        }
    }
}

/// Begins a stream for decisions alone, in a moment in which no commit is under way.
pub fn copy_decisions(process: &Process, destination: NodeId) {
    let world = &process.world;
    let is_current = Process::new(world, destination).is_current();
    if !world.are_linked(process.id, destination) || !is_current {
        return;
    }
    let (mut source, mut holder) = (process.node(), world.node(destination));
    if source.disk.waiting.is_empty() && !holder.disk.replicas.contains_key(&process.id) {
        world.event(format_args!("node {destination} copies the decisions of node {}", process.id));
        let decisions = source.disk.tables.decisions.clone();
        let (tables, received) = (Tables { decisions, ..Tables::default() }, source.disk.wal.len());
        holder.disk.replicas.insert(process.id, Replicas::new(tables, received));
        source.disk.streams.entry(destination).or_default();
    }
}

/// Copies a partition in a moment in which nobody writes it, and its stream has nothing to deliver.
fn build(process: &Process, partition: Partition, destination: NodeId) {
    let world = &process.world;
    let is_current = |id| Process::new(world, id).is_current();
    if !world.are_linked(process.id, destination)
        || !is_current(process.id)
        || !is_current(destination)
    {
        return;
    }
    let (mut source, mut holder) = (process.node(), world.node(destination));
    let written = source.disk.wal.len();
    let is_behind = holder.disk.replicas.get(&process.id).is_some_and(|it| it.received < written);
    if source.is_locked(partition) || !source.disk.waiting.is_empty() || is_behind {
        return;
    }
    world.event(format_args!("partition {partition} gets a replica on node {destination}"));
    let tables = Tables { decisions: source.disk.tables.decisions.clone(), ..Tables::default() };
    let replicas = holder.disk.replicas.entry(process.id).or_insert(Replicas::new(tables, written));
    replicas.tables.rows.insert(partition, source.disk.tables.rows[&partition].clone());
    source.disk.streams.entry(destination).or_default().partitions.insert(partition);
}

/// Receives the changes of all active sources, and confirms them a moment later.
pub async fn receive(process: Process) {
    let (world, me) = (&process.world, process.id);
    loop {
        process.sleep(POLL_INTERVAL).await;
        let catalog = process.again().catalog;
        let sources: Vec<_> = process.node().disk.replicas.keys().copied().collect();
        for id in
            sources.into_iter().filter(|id| catalog.is_active(*id) && world.are_linked(me, *id))
        {
            if process.node().disk.replicas[&id].is_finished
                || !world.node(id).disk.streams.contains_key(&me)
            {
                discard(&process, id);
                continue;
            }
            let (mut source, mut holder) = (world.node(id), process.node());
            let replicas = holder.disk.replicas.get_mut(&id).expect("listed");
            if world.faults.borrow().stalled_streams.get(&id) > Some(&process.now()) {
                continue;
            }
            source.disk.streams.entry(me).or_default().flushed =
                Some((replicas.received, process.now()));
            for record in &source.disk.wal[replicas.received..] {
                replicas.tables.apply(record.decoded(), process.now());
            }
            replicas.received = source.disk.wal.len();
        }
    }
}

/// Gives up the replicas of a node whose stream cannot go on. The parts of schema changes have locked what they use.
fn discard(process: &Process, source: NodeId) {
    let (world, position) = (&process.world, process.again().schema.position);
    let may_be_promoted = !world.reaches_log(process.id)
        || world.latest().metadata.ddl().has_committed_after(position, process.id);
    if (may_be_promoted && world.has(Safeguard::PromotedReplicaIsKept))
        || process.node().open_writes().any(|writes| writes.part.is_some())
    {
        return;
    }
    world.event(format_args!("node {} discards the replicas of node {source}", process.id));
    process.node().disk.replicas.remove(&source);
    world.node(source).disk.streams.remove(&process.id);
}

/// The replica node's part of [`FailoverDriver::finish_on`], as in `pg_ext/src/ha/replicas/last_changes.rs`.
async fn finish(
    mut process: Process,
    failed: NodeId,
    incarnation: Incarnation,
) -> Result<Vec<Replica>, Error> {
    let metadata = process.confirmed_metadata().await?;
    let is_fenced = metadata.is_failing_over(failed) && !process.again().catalog.is_active(failed);
    require(is_fenced, "the node is not fenced")?;
    let held = process.held_of(failed);
    let is_empty = !process.again().schema.placement.contains(&failed);
    if !held.is_empty() || (is_empty && process.decisions_of(failed) != DecisionCopy::Missing) {
        let is_recorded = record_outcome(&mut process, &metadata, failed, incarnation).await?;
        require(is_recorded, "the node is not fenced")?;
        process.world.history.borrow_mut().without_partitions += u64::from(is_empty);
    }
    if held.is_empty() {
        return Ok(held);
    }
    let prepared: Vec<_> = {
        let node = process.node();
        node.disk
            .replicas
            .get(&failed)
            .into_iter()
            .flat_map(|it| it.tables.prepared.keys())
            .cloned()
            .collect()
    };
    let mut ends = Vec::new();
    for gid in prepared {
        let commits = decided_elsewhere(&mut process, &gid, failed).await?;
        ends.push(Record::Finish(
            gid,
            commits.ok_or(Error::Refused("a transaction is undecided"))?,
        ));
    }
    if let Some(replicas) = process.node().disk.replicas.get_mut(&failed) {
        ends.into_iter().for_each(|record| replicas.tables.apply(record, 0));
        replicas.is_finished = true;
    }
    Ok(held)
}

impl FailoverDriver for Process {
    async fn applied_position(&mut self) -> Result<DdlPosition, Error> {
        Ok(self.again().schema.position)
    }

    async fn has_any_committed(&mut self, change: TokenId) -> Result<bool, Error> {
        for node in self.again().catalog.metadata.active_nodes() {
            let has_marker = async move |it: Process| Ok(it.schema.changes.contains(&change));
            if self.call(node, has_marker).await == Ok(true) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn partitions_of(&mut self, node: NodeId) -> Result<Vec<Replicated>, Error> {
        self.step().await;
        Ok(self.replicated(node))
    }

    async fn has_partitions(&mut self, node: NodeId) -> Result<bool, Error> {
        self.step().await;
        Ok(self.again().schema.placement.contains(&node))
    }

    async fn decisions_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<DecisionCopy>, Error> {
        Ok(self.ask_about(node, move |it| it.decisions_of(failed)).await)
    }

    async fn replicas_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<Vec<Replica>>, Error> {
        Ok(self.ask_about(node, move |it| it.held_of(failed)).await)
    }

    async fn finish_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
        incarnation: Option<Incarnation>,
    ) -> Result<Vec<Replica>, Error> {
        self.step().await;
        let incarnation = incarnation.expect("a node with replicas has run");
        self.call(node, async move |it| finish(it, failed, incarnation).await).await
    }

    async fn with_ddl_lock<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.with_token(work).await
    }

    async fn promote(&mut self, failed: NodeId, replicas: &[Place]) -> Result<usize, Error> {
        if self.token.is_none() && !self.world.has(Safeguard::EmptyFailoverTakesNoLock) {
            self.with_token(async |_| Ok(())).await?;
        }
        self.step().await;
        let on_node = self.replicated(failed).len();
        if !replicas.is_empty() {
            let transfer = |&Place { partition, source, destination, .. }| Transfer {
                partition: partition.0.into(),
                source,
                destination,
                replica_nodes: None,
            };
            self.change_schema(replicas.iter().map(transfer).collect(), EntryKind::Complete)
                .await?;
            self.world.history.borrow_mut().promotions += 1;
        }
        Ok(on_node - replicas.len())
    }
}
