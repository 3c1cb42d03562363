//! Physical standbys: receiving a node's WAL, and taking its place.
//!
//! A node is one server at a time. The replaced one must have lost its lease, and stops when the log replaces it.

use std::collections::BTreeMap;
use std::rc::Rc;

use cluster::NodeId;
use cluster::metadata::{MetadataCommand, StandbyCommand};
use cluster::recovery::{Candidate, Log, ask_for_place};
use cluster::sharding::can_take_all;
use cluster::txn::Incarnation;

use crate::executor::Time;
use crate::postgres::{Disk, Partition, Record, Replicas, Tables, Writes};
use crate::process::{Error, Process};
use crate::world::{Safeguard, World};

/// Stands for a node's standby among its followers. No node has this id.
pub const STANDBY: NodeId = NodeId(0);
const POLL_INTERVAL: Time = 40;
const LONGEST_PROMOTION: Time = 2000;

/// Gives a node a standby, which works until it is promoted.
pub fn add(world: &Rc<World>, node: NodeId) {
    let (connstr, name) = (format!("host=standby{node}"), STANDBY.to_string());
    let command = StandbyCommand::Add { connstr, name };
    assert!(world.append(MetadataCommand::Standby { node, command }));
    let disk = &mut world.node(node).disk;
    disk.streams.entry(STANDBY).or_default();
    disk.standby = Some(Replicas::new(disk.tables.clone(), 0));
    let owned = world.clone();
    world.executor.spawn(None, async move {
        let mut standby = Standby { world: &owned, node, drawn: None, has_inherited: false };
        while ask_for_place(&mut standby).await != Ok(true) {
            receive(&owned, node);
            owned.executor.sleep(POLL_INTERVAL).await;
        }
        owned.executor.sleep(owned.executor.within(0..LONGEST_PROMOTION)).await;
        promote(&owned, node, standby.has_inherited);
    });
}

/// Gives up the standby of a node that is down if its replicas can take all its partitions, as a reconciler does.
pub async fn give_up(mut process: Process) -> Result<(), Error> {
    let (world, catalog) = (process.world.clone(), process.catalog.clone());
    for &node in world.ids.iter().filter(|id| catalog.metadata.may_give_up_standby(**id)) {
        let mut candidates = catalog.metadata.in_sync_replica_nodes(node);
        candidates.retain(|it| catalog.is_active(*it));
        let mut own = process.replicated(node);
        for candidate in &candidates {
            let held = Process::new(&world, *candidate).held_of(node);
            let copied = own.iter_mut().filter(|it| held.contains(&(it.group, it.partition)));
            copied.for_each(|it| it.replicas.push(*candidate));
        }
        if can_take_all(&candidates, &own, own.len()) {
            let command = StandbyCommand::GiveUp { name: STANDBY.to_string() };
            process.propose(MetadataCommand::Standby { node, command }).await?;
            world.history.borrow_mut().given_up_standbys += 1;
        }
    }
    Ok(())
}

/// The node through which a standby reaches the log. They share their network.
fn neighbour(world: &World, node: NodeId) -> NodeId {
    world.ids[node.0 as usize % world.ids.len()]
}

fn receive(world: &World, node: NodeId) {
    let (now, neighbour) = (world.now(), neighbour(world, node));
    let is_stalled = world.faults.borrow().stalled_streams.get(&node) > Some(&now);
    if is_stalled || !world.is_up(node) || !world.can_send(node, neighbour) {
        return;
    }
    let disk = &mut world.node(node).disk;
    let standby = disk.standby.as_mut().expect("not promoted");
    disk.streams.entry(STANDBY).or_default().flushed = Some((standby.received, now));
    disk.wal[standby.received..].iter().for_each(|it| standby.tables.apply(it.clone(), now));
    standby.received = disk.wal.len();
}

struct Standby<'a> {
    world: &'a Rc<World>,
    node: NodeId,
    drawn: Option<Incarnation>,
    has_inherited: bool,
}

impl Candidate for Standby<'_> {
    type Error = Error;

    fn has_drawn(&mut self) -> Result<bool, Error> {
        Ok(self.drawn.is_some() && self.world.has(Safeguard::StandbyAsksAgain))
    }

    fn draw_incarnation(&mut self) -> Result<Incarnation, Error> {
        Ok(*self.drawn.get_or_insert(Incarnation(self.world.node(self.node).incarnation.0 + 1)))
    }

    fn forget_incarnation(&mut self) -> Result<(), Error> {
        self.drawn = None;
        Ok(())
    }

    fn inherit_earlier(&mut self, _: Incarnation) -> Result<(), Error> {
        self.has_inherited = self.world.has(Safeguard::StandbyInherits);
        Ok(())
    }

    async fn may_take_place(&mut self) -> Result<bool, Error> {
        let latest = self.world.latest();
        let is_lost =
            self.world.has_lost_standbys && latest.metadata.may_give_up_standby(self.node);
        Ok(!latest.is_active(self.node)
            && latest.metadata.has_standby_in_sync(self.node)
            && !is_lost)
    }

    async fn take_place(&mut self, incarnation: Incarnation) -> Result<bool, Error> {
        let (world, node) = (self.world, self.node);
        if !world.ids.iter().any(|other| *other != node && world.reaches_log(*other)) {
            return Err(Error::NoAnswer);
        }
        // Real incarnations are times, so that of a server which has started since is not the drawn one.
        if world.node(node).incarnation >= incarnation {
            return Ok(false);
        }
        let command = StandbyCommand::TakePlace { incarnation, name: STANDBY.to_string() };
        let is_given = world.append(MetadataCommand::Standby { node, command });
        if is_given {
            stop_replaced(world, node);
        }
        if world.executor.one_in(4) { Err(Error::NoAnswer) } else { Ok(is_given) }
    }
}

fn stop_replaced(world: &Rc<World>, id: NodeId) {
    if world.node(id).is_running && Process::new(world, id).has_lease() {
        world.history.borrow_mut().fail(format!("node {id} has a lease when it is replaced"));
    }
    let mut node = world.node(id);
    (node.is_running, node.disk.is_replaced) = (false, true);
}

/// The new server has the WAL that it has received, and neither slots nor journals nor the record of incarnations.
fn promote(world: &Rc<World>, id: NodeId, has_inherited: bool) {
    world.history.borrow_mut().promoted_standbys += 1;
    world.faults.borrow_mut().lost.take_if(|lost| *lost == id);
    // Replicas whose promotion the log has decided are complete on their node, and so on its standby.
    let latest = world.latest();
    let is_promoted = |on: NodeId, replicas: &Replicas| {
        // An unfinished one that has a partition of its own node is left from a move that failed.
        let is_own = |partition: &Partition| latest.schema.placement[*partition] == on;
        replicas.is_finished && replicas.tables.rows.keys().any(is_own)
    };
    for other in world.ids.iter().filter(|other| **other != id) {
        let node = &mut *world.node(*other);
        let disk = node.original.as_mut().unwrap_or(&mut node.disk);
        disk.replicas.retain(|source, it| *source != id || is_promoted(*other, it));
        disk.streams.remove(&id);
    }
    let mut node = world.node(id);
    let Disk { mut wal, standby, mut replicas, last_xid, applied, catalog, .. } =
        std::mem::take(&mut node.disk);
    let Replicas { tables, received, .. } = standby.expect("not promoted");
    wal.drain(received..).for_each(|record| undo_promotion(&record, &mut replicas));
    replicas.retain(|_, it| is_promoted(id, it));
    let forgotten = node.incarnation.0;
    node.disk = Disk {
        wal,
        tables,
        replicas,
        last_xid,
        applied,
        catalog,
        forgotten,
        has_inherited,
        ..Disk::default()
    };
    node.frozen_until = 0;
    drop(node);
    world.start(id);
}

/// The standby still has the replicas whose promotion it has not received.
fn undo_promotion(record: &Record, replicas: &mut BTreeMap<NodeId, Replicas>) {
    let Record::Commit(Writes { part: Some(part), .. }, _) = record else { return };
    for transfer in part.change.transfers.iter().filter(|it| it.replica_nodes.is_none()) {
        if let Some(rows) = part.attached.get(&transfer.partition) {
            let held =
                replicas.entry(transfer.source).or_insert(Replicas::new(Tables::default(), 0));
            held.tables.rows.insert(transfer.partition, rows.clone());
            held.is_finished = true;
        }
    }
}
