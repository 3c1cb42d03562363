//! What goes wrong during a run. Each seed chooses some kinds of faults, and most of them strike a node between two
//! steps of a protocol.

use std::collections::BTreeMap;
use std::rc::Rc;

use cluster::NodeId;

use crate::executor::Time;
use crate::postgres::Disk;
use crate::world::{LIFETIME, World};

/// The replicas are in sync by then, and the first leases have expired.
const FIRST_FAULT: Time = 4000;
const LONGEST_FAULT: Time = 10_000;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Crash,
    /// The server is restarted at once, and crashes again.
    Relapse,
    LostDisk,
    /// The disk is lost, and the server is started on a backup of it.
    OldCopy,
    Freeze,
    /// One process stands still, as behind a slow disk.
    Stall,
    /// The node's clients are terminated.
    Termination,
    /// The node reaches no other.
    Isolation,
    /// The node's messages to one other are lost.
    OneWayCut,
    /// The node sends no changes to its replica nodes.
    StalledStreams,
    /// Every prepared transaction seems old from now on.
    ClockJump,
}

const KINDS: [Kind; 11] = [
    Kind::Crash,
    Kind::Relapse,
    Kind::StalledStreams,
    Kind::LostDisk,
    Kind::OldCopy,
    Kind::Freeze,
    Kind::Stall,
    Kind::Termination,
    Kind::Isolation,
    Kind::OneWayCut,
    Kind::ClockJump,
];

/// The kinds of steps at which faults strike, the rarest last.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Moment {
    #[default]
    Any,
    /// After the commit record of a distributed transaction.
    Commit,
    /// After the log has accepted a schema change, or a part of one is committed.
    SchemaChange,
}

#[derive(Default)]
pub struct Faults {
    /// The faults that strike one node together, and the number of steps until then.
    armed: Option<(Vec<Kind>, u64)>,
    /// Until when the messages of one node to another are lost.
    cuts: BTreeMap<(NodeId, NodeId), Time>,
    /// Only steps of this kind, or of a later one, count.
    aim: Moment,
    /// Until when the streams of a node stand still.
    pub stalled_streams: BTreeMap<NodeId, Time>,
    pub has_clock_jumped: bool,
    /// The node that does not come back, unless the cluster cannot do without it.
    pub lost: Option<NodeId>,
    /// The disks of the nodes without a standby, as they were before the first fault.
    backups: BTreeMap<NodeId, Disk>,
}

impl Faults {
    pub fn is_cut(&self, from: NodeId, to: NodeId, now: Time) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|until| now < *until)
    }
}

/// Arms one fault after the other, until the run's lifetime is over.
pub async fn cause(world: Rc<World>) {
    let executor = &world.executor;
    let choose = |kinds: &[Kind]| executor.choose(kinds).expect("a kind");
    let kinds: Vec<_> = (0..4).map(|_| choose(&KINDS)).collect();
    let interval = executor.within(2000..12_000);
    executor.sleep(FIRST_FAULT).await;
    let disks = world.ids.iter().map(|id| (*id, world.node(*id).disk.clone()));
    world.faults.borrow_mut().backups = disks.filter(|(_, disk)| disk.standby.is_none()).collect();
    while world.now() < LIFETIME {
        let together = (0..executor.within(1..4)).map(|_| choose(&kinds)).collect();
        let (aim, steps) = match executor.within(0..5) {
            0 | 1 => (Moment::Any, 20),
            4 if world.has_schema_changes => (Moment::SchemaChange, 3),
            _ => (Moment::Commit, 20),
        };
        world.faults.borrow_mut().aim = aim;
        world.faults.borrow_mut().armed = Some((together, executor.within(0..steps)));
        executor.sleep(executor.within(0..interval).min(LIFETIME - world.now())).await;
    }
    world.faults.borrow_mut().armed = None;
    executor.sleep(2 * LONGEST_FAULT).await;
    // Without a complete failover the node's rows exist nowhere else, which is no fault of the protocols. Nor is it
    // one that the others have no majority.
    let latest = world.latest();
    let is_needed = |id: &NodeId| {
        latest.metadata.failover_outcome(*id).is_none()
            || latest.schema.placement.contains(id)
            || !world.ids.iter().any(|other| world.reaches_log(*other))
            || world.ids.iter().any(|other| latest.metadata.is_failing_over(*other))
    };
    let needed = world.faults.borrow().lost.filter(is_needed);
    if let Some(id) = needed {
        world.faults.borrow_mut().lost = None;
        let original = world.node(id).original.take();
        if let Some(disk) = original {
            world.node(id).disk = disk;
        }
        world.start(id);
    }
}

/// Lets the armed faults strike if their step has come. Returns for how long the process stands still.
pub fn at_step(world: &Rc<World>, id: NodeId, moment: Moment) -> Time {
    let mut faults = world.faults.borrow_mut();
    if moment < faults.aim {
        return 0;
    }
    let Some((kinds, _)) = faults.armed.take_if(|(_, steps)| {
        let is_due = *steps == 0;
        *steps = steps.saturating_sub(1);
        is_due
    }) else {
        return 0;
    };
    kinds.into_iter().map(|kind| strike(world, &mut faults, id, kind)).max().unwrap_or(0)
}

fn strike(world: &Rc<World>, faults: &mut Faults, id: NodeId, kind: Kind) -> Time {
    let (executor, now) = (&world.executor, world.now());
    let length = executor.within(100..LONGEST_FAULT);
    world.event(format_args!("{kind:?} on node {id} for {length} ms"));
    match kind {
        Kind::Crash | Kind::Relapse | Kind::LostDisk | Kind::OldCopy
            if !world.node(id).is_running || faults.lost == Some(id) => {}
        Kind::LostDisk | Kind::OldCopy if faults.lost.is_none() => {
            (faults.lost, world.node(id).is_running) = (Some(id), false);
            if let Some(backup) =
                faults.backups.remove(&id).filter(|_| matches!(kind, Kind::OldCopy))
            {
                executor.spawn(None, restore(world.clone(), id, backup, length / 4));
            }
        }
        Kind::Crash | Kind::Relapse | Kind::LostDisk | Kind::OldCopy => {
            world.node(id).is_running = false;
            let world = world.clone();
            executor.spawn(None, async move {
                if matches!(kind, Kind::Relapse) {
                    world.start(id);
                    world.executor.sleep(world.executor.within(0..1500)).await;
                    // Another fault may have stopped the server meanwhile, and starts it again.
                    if !std::mem::take(&mut world.node(id).is_running) {
                        return;
                    }
                }
                world.executor.sleep(length).await;
                // The standby may have taken the server's place.
                if !world.node(id).is_running && world.faults.borrow().lost != Some(id) {
                    world.start(id);
                }
            });
        }
        Kind::StalledStreams => drop(faults.stalled_streams.insert(id, now + length)),
        Kind::Freeze => world.node(id).frozen_until = now + length,
        Kind::Stall => return length,
        Kind::Termination => world.node(id).terminate(now, |_| true),
        Kind::Isolation => {
            let both_ways = world.ids.iter().flat_map(|other| [(id, *other), (*other, id)]);
            faults.cuts.extend(both_ways.map(|link| (link, now + length)));
        }
        Kind::OneWayCut => {
            faults.cuts.insert((id, executor.choose(&world.ids).expect("a node")), now + length);
        }
        Kind::ClockJump => faults.has_clock_jumped = true,
    }
    0
}

/// Starts a lost node's server on a backup.
async fn restore(world: Rc<World>, id: NodeId, backup: Disk, delay: Time) {
    world.executor.sleep(delay).await;
    let original = std::mem::replace(&mut world.node(id).disk, backup);
    world.node(id).original = Some(original);
    world.history.borrow_mut().old_copies += 1;
    world.start(id);
}
