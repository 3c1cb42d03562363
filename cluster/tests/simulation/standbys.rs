//! Physical standbys: receiving a node's WAL, and taking its place.
//!
//! A node is one server at a time. The replaced one must have lost its lease, and stops at the promotion.

use std::rc::Rc;

use cluster::NodeId;
use cluster::metadata::{MetadataCommand, StandbyCommand};
use cluster::txn::Incarnation;

use crate::executor::Time;
use crate::postgres::{Disk, Replicas};
use crate::process::Process;
use crate::world::World;

/// Stands for a node's standby among its followers. No node has this id.
pub const STANDBY: NodeId = NodeId(0);
const POLL_INTERVAL: Time = 40;

/// Gives a node a standby, which works until it is promoted.
pub fn add(world: &Rc<World>, node: NodeId) {
    let (connstr, name) = (format!("host=standby{node}"), STANDBY.to_string());
    let command = StandbyCommand::Add { connstr, name };
    assert!(world.append(MetadataCommand::Standby { node, command }));
    let disk = &mut world.node(node).disk;
    disk.streams.entry(STANDBY).or_default();
    disk.standby = Some(Replicas { tables: disk.tables.clone(), received: 0 });
    let owned = world.clone();
    world.executor.spawn(None, async move {
        while !takes_place(&owned, node) {
            receive(&owned, node);
            owned.executor.sleep(POLL_INTERVAL).await;
        }
        promote(&owned, node);
    });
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

fn takes_place(world: &World, node: NodeId) -> bool {
    let incarnation = Incarnation(world.node(node).incarnation.0 + 1);
    let command = StandbyCommand::TakePlace { incarnation, name: STANDBY.to_string() };
    !world.latest().is_active(node)
        && world.ids.iter().any(|other| *other != node && world.reaches_log(*other))
        && world.append(MetadataCommand::Standby { node, command })
}

/// The new server has the WAL that it has received, and neither slots nor journals nor the record of incarnations.
fn promote(world: &Rc<World>, id: NodeId) {
    if world.node(id).is_running && Process::new(world, id).has_lease() {
        world.history.borrow_mut().fail(format!("node {id} has a lease when it is replaced"));
    }
    world.history.borrow_mut().promoted_standbys += 1;
    world.faults.borrow_mut().lost.take_if(|lost| *lost == id);
    // A promotion of replicas that the log has decided was prepared on their node, and so on its standby.
    let latest = world.latest();
    let is_promoted = |on: NodeId, replicas: &Replicas| {
        replicas.tables.rows.keys().any(|partition| latest.placement[*partition] == on)
    };
    for other in world.ids.iter().filter(|other| **other != id) {
        let disk = &mut world.node(*other).disk;
        disk.replicas.retain(|source, it| *source != id || is_promoted(*other, it));
        disk.streams.remove(&id);
    }
    let mut node = world.node(id);
    let Disk { mut wal, standby, mut replicas, last_xid, applied, catalog, .. } =
        std::mem::take(&mut node.disk);
    replicas.retain(|_, it| is_promoted(id, it));
    let Replicas { tables, received } = standby.expect("not promoted");
    wal.truncate(received);
    let forgotten = node.incarnation.0;
    node.disk =
        Disk { wal, tables, replicas, last_xid, applied, catalog, forgotten, ..Disk::default() };
    node.frozen_until = 0;
    drop(node);
    world.start(id);
}
