//! Replicas: building them, receiving their changes, and the steps of their promotion.

use std::rc::Rc;

use cluster::ddl_log::DdlPosition;
use cluster::metadata::Zones;
use cluster::recovery::{FailoverDriver, Log, Replica, decided_elsewhere, record_outcome};
use cluster::sharding::{DecisionCopy, Place, Replicated, decision_followers, missing};
use cluster::txn::Incarnation;
use cluster::{NodeId, PartitionNumber, TableId};

use crate::executor::Time;
use crate::log::Entry;
use crate::postgres::{Partition, Record, Replicas, Tables};
use crate::process::{Error, Process, require};

const GROUP: TableId = TableId(1);
const POLL_INTERVAL: Time = 40;
const REBUILD_INTERVAL: Time = 500;
/// The DDL lock is revoked after this time.
const TOKEN_LIFETIME: Time = 4000;

fn number(partition: Partition) -> PartitionNumber {
    PartitionNumber(partition as u16)
}

impl Process {
    fn replicated(&self, entry: &Entry, node: NodeId) -> Vec<Replicated> {
        let own = entry.placement.iter().enumerate().filter(|(_, owner)| **owner == node);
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

    /// The nodes that are to follow this one because it has no partitions.
    pub fn decision_followers(&self) -> Vec<NodeId> {
        let catalog = self.again().catalog;
        if catalog.placement.contains(&self.id) || !catalog.is_active(self.id) {
            return Vec::new();
        }
        let active = catalog.metadata.active_nodes();
        decision_followers(self.id, self.world.replicas, &active, &Zones::default())
    }

    fn has_decisions_of(&self, source: NodeId) -> bool {
        self.node().disk.replicas.contains_key(&source)
    }

    fn held_of(&self, source: NodeId) -> Vec<Replica> {
        let node = self.node();
        let held = node.disk.replicas.get(&source).into_iter().flat_map(|it| it.tables.rows.keys());
        held.map(|partition| (GROUP, number(*partition))).collect()
    }
}

/// Builds the missing replicas of this node's partitions, one after the other.
pub async fn rebuild(process: Process) {
    let (world, me) = (&process.world, process.id);
    loop {
        process.sleep(REBUILD_INTERVAL).await;
        process.decision_followers().into_iter().for_each(|node| copy_decisions(&process, node));
        let catalog = process.again().catalog;
        let mut all = process.replicated(&catalog, me);
        for (node, stream) in &process.node().disk.streams {
            let sent =
                all.iter_mut().filter(|it| stream.partitions.contains(&it.partition.0.into()));
            sent.for_each(|partition| partition.replicas.push(*node));
        }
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
fn copy_decisions(process: &Process, destination: NodeId) {
    let world = &process.world;
    let is_current = Process::new(world, destination).catalog.position == world.latest().position;
    if !world.are_linked(process.id, destination) || !is_current {
        return;
    }
    let (mut source, mut holder) = (process.node(), world.node(destination));
    if source.disk.waiting.is_empty() && !holder.disk.replicas.contains_key(&process.id) {
        world.event(format!("node {destination} copies the decisions of node {}", process.id));
        let decisions = source.disk.tables.decisions.clone();
        let (tables, received) = (Tables { decisions, ..Tables::default() }, source.disk.wal.len());
        holder.disk.replicas.insert(process.id, Replicas { tables, received });
        source.disk.streams.entry(destination).or_default();
    }
}

/// Copies a partition in a moment in which nobody writes it, and its stream has nothing to deliver.
fn build(process: &Process, partition: Partition, destination: NodeId) {
    let world = &process.world;
    let is_current = |id| Process::new(world, id).catalog.position == world.latest().position;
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
    world.event(format!("partition {partition} gets a replica on node {destination}"));
    let tables = Tables { decisions: source.disk.tables.decisions.clone(), ..Tables::default() };
    let replicas =
        holder.disk.replicas.entry(process.id).or_insert(Replicas { tables, received: written });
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
            let (mut source, mut holder) = (world.node(id), process.node());
            let replicas = holder.disk.replicas.get_mut(&id).expect("listed");
            let is_stalled = world.faults.borrow().stalled_streams.get(&id) > Some(&process.now());
            let Some(stream) = source.disk.streams.get_mut(&me).filter(|_| !is_stalled) else {
                continue;
            };
            stream.flushed = Some((replicas.received, process.now()));
            for record in &source.disk.wal[replicas.received..] {
                replicas.tables.apply(record.clone(), process.now());
            }
            replicas.received = source.disk.wal.len();
        }
    }
}

/// Applies the entries of the log to the catalogue. Transactions that have locked a partition which has failed over are
/// ended.
pub fn apply_promotions(process: &Process) -> Result<(), Error> {
    let (raft, mut node) = (process.world.raft.borrow(), process.node());
    while node.disk.catalog < node.disk.applied {
        let [before, after] = [0, 1].map(|at| &raft.entries[node.disk.catalog + at].placement);
        let moved = || (0..after.len()).filter(|at| before[*at] != after[*at]);
        if let Some(locked) = moved().find(|partition| node.is_locked(*partition)) {
            node.terminate(process.now(), |backend| backend.writes.partitions.contains(&locked));
            return Err(Error::Refused("the partition is locked"));
        }
        for partition in moved() {
            let disk = &mut node.disk;
            disk.streams
                .values_mut()
                .for_each(|stream| stream.partitions.retain(|it| *it != partition));
            let replica = disk
                .replicas
                .get_mut(&before[partition])
                .and_then(|it| it.tables.rows.remove(&partition));
            disk.replicas
                .retain(|source, it| *source != before[partition] || !it.tables.rows.is_empty());
            let rows =
                (after[partition] == process.id).then(|| replica.expect("the promoted replica"));
            let standby = disk.standby.iter_mut().map(|standby| &mut standby.tables);
            for tables in standby.chain([&mut disk.tables]) {
                tables.rows.remove(&partition);
                tables.rows.extend(rows.clone().map(|rows| (partition, rows)));
            }
        }
        node.disk.catalog += 1;
    }
    Ok(())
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
    let is_empty = !process.again().catalog.placement.contains(&failed);
    if !held.is_empty() || (is_empty && process.has_decisions_of(failed)) {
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
    }
    Ok(held)
}

impl FailoverDriver for Process {
    async fn has_any_committed(&mut self, _: cluster::TokenId) -> Result<bool, Error> {
        unreachable!("no simulated client changes the schema")
    }

    async fn partitions_of(&mut self, node: NodeId) -> Result<Vec<Replicated>, Error> {
        self.step().await;
        Ok(self.replicated(&self.again().catalog, node))
    }

    async fn has_partitions(&mut self, node: NodeId) -> Result<bool, Error> {
        self.step().await;
        Ok(self.again().catalog.placement.contains(&node))
    }

    async fn decisions_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<DecisionCopy>, Error> {
        if !self.again().catalog.is_active(node) {
            return Ok(None);
        }
        let has_copy = self.call(node, async move |it| Ok(it.has_decisions_of(failed))).await;
        Ok(has_copy.ok().map(|it| if it { DecisionCopy::Complete } else { DecisionCopy::Missing }))
    }

    async fn replicas_on(
        &mut self,
        node: NodeId,
        failed: NodeId,
    ) -> Result<Option<Vec<Replica>>, Error> {
        if !self.again().catalog.is_active(node) {
            return Ok(None);
        }
        Ok(self.call(node, async move |it| Ok(it.held_of(failed))).await.ok())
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
        self.ask_leader(None).await?;
        let (now, world) = (self.now(), self.world.clone());
        let is_free = world.raft.borrow().ddl_lock.is_none_or(|since| now > since + TOKEN_LIFETIME);
        // The holder of the lock has applied all earlier schema changes.
        require(
            is_free && self.again().catalog.position == world.latest().position,
            "the DDL lock is taken",
        )?;
        world.raft.borrow_mut().ddl_lock = Some(now);
        let result = work(&mut Process { token: Some(now), ..self.clone() }).await;
        world.raft.borrow_mut().ddl_lock.take_if(|token| *token == now);
        result
    }

    async fn promote(&mut self, failed: NodeId, replicas: &[Place]) -> Result<usize, Error> {
        self.step().await;
        let world = &self.world;
        let mut entry = Entry::clone(&world.latest());
        require(
            world.reaches_log(self.id) && world.raft.borrow().ddl_lock == self.token,
            "the DDL lock is lost",
        )?;
        for place in replicas {
            require(world.are_linked(self.id, place.destination), "the target is unreachable")?;
            entry.placement[usize::from(place.partition.0)] = place.destination;
        }
        let left = entry.placement.iter().filter(|node| **node == failed).count();
        if !replicas.is_empty() {
            world.event(format!(
                "node {} promotes the replicas of node {failed}: {:?}",
                self.id, entry.placement
            ));
            entry.position = DdlPosition(entry.position.0 + 1);
            world.raft.borrow_mut().entries.push(Rc::new(entry));
        }
        Ok(left)
    }
}
