//! The background workers of a node.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use cluster::NodeId;
use cluster::ddl_log::DdlCommand;
use cluster::metadata::{LogVersion, MetadataCommand, ReplicaCommand, StandbyCommand};
use cluster::recovery::{Log, fail_over, prepare_return, recover};
use cluster::sharding::with_former_followers;
use cluster::standby_sync::{Step, is_standby_wanted, names_for};
use cluster::supervisor::{Lease, Listed, Precaution, Supervisor};

use crate::executor::Time;
use crate::process::{Error, Process};
use crate::standbys::{self, STANDBY};
use crate::world::{LEASES, Safeguard, World};
use crate::{clients, replicas, schema};

const TICK: Time = 250;
const RENEWAL_INTERVAL: Time = 1000;
const RECOVERY_INTERVAL: Time = 2000;
/// A stream that has confirmed nothing for this long is disconnected.
const STREAM_TIMEOUT: Time = 1000;

type Work = std::pin::Pin<Box<dyn Future<Output = Result<(), Error>>>>;

pub fn start(world: &Rc<World>, id: NodeId) {
    let process = Process::new(world, id);
    let repeat = |interval: Time, work: fn(Process) -> Work| {
        process.clone().spawn(async move |it| {
            loop {
                // After an error a worker tries again.
                work(it.again()).await.ok();
                it.sleep(interval).await;
            }
        });
    };
    repeat(TICK, |it| Box::pin(renew_lease(it)));
    repeat(TICK, |it| Box::pin(update_members(it)));
    repeat(TICK, |it| Box::pin(apply_log(it)));
    repeat(RENEWAL_INTERVAL, |it| Box::pin(schema::renew(it)));
    repeat(TICK, |it| Box::pin(drive_failovers(it)));
    repeat(RECOVERY_INTERVAL, |it| Box::pin(finish_prepared(it)));
    process.clone().spawn(supervise);
    process.clone().spawn(replicas::receive);
    process.clone().spawn(replicas::rebuild);
    if world.has_lost_standbys {
        repeat(TICK, |it| Box::pin(standbys::give_up(it)));
    }
    if world.has_schema_changes {
        process.clone().spawn(clients::administer);
    }
    process.spawn(clients::work);
}

async fn update_members(process: Process) -> Result<(), Error> {
    let disk = &mut process.node().disk;
    disk.catalog = disk.applied;
    Ok(())
}

async fn finish_prepared(mut process: Process) -> Result<(), Error> {
    recover(&mut process).await.map(drop)
}

async fn renew_lease(process: Process) -> Result<(), Error> {
    let (node, asked) = (process.id, process.now());
    if !process.node().memory.has_begun {
        let begin = DdlCommand::BeginIncarnation { node, incarnation: process.node().incarnation };
        process.ask_leader(Some(MetadataCommand::Ddl(begin))).await?;
        process.node().memory.has_begun = true;
    }
    process.ask_leader(None).await?;
    let applied = process.applied();
    let length = LEASES.length(process.world.ids.len(), applied.metadata.has_followers(node));
    let memory = &mut process.node().memory;
    memory.is_confirmed = true;
    if applied.is_active(node) {
        memory.lease_until = asked + length.expect("three voters").as_millis() as Time;
    }
    Ok(())
}

/// Brings the schema up to date, and has a node that is down return.
async fn apply_log(mut process: Process) -> Result<(), Error> {
    schema::catch_up(&process).await?;
    let (node, Process { catalog, schema, .. }) = (process.id, process.again());
    let position = schema.position;
    if catalog.is_active(node)
        || position < catalog.metadata.ddl().tail().position
        || catalog.metadata.is_failing_over(node)
        || !process.node().memory.is_confirmed
    {
        return Ok(());
    }
    let command = match process.world.has(Safeguard::OverruledRowsAreDeleted) {
        true => prepare_return(&mut process, position).await?,
        false => Some(MetadataCommand::ReturnNode { node, position, follows_outcome: true }),
    };
    if let Some(command) = command {
        process.propose(command).await?;
    }
    Ok(())
}

/// Any node may drive a failover, and a driver that was replaced may go on for a while.
async fn drive_failovers(mut process: Process) -> Result<(), Error> {
    let catalog = process.catalog.clone();
    let is_due = |id: &&NodeId| {
        catalog.metadata.needs_failover(**id) || catalog.metadata.is_failing_over(**id)
    };
    let due: Vec<_> = process.world.ids.iter().filter(is_due).copied().collect();
    let is_driver = catalog.is_active(process.id)
        && process.world.executor.one_in(process.world.ids.len() as u64);
    match process.world.executor.choose(&due).filter(|_| is_driver) {
        Some(node) => fail_over(&mut process, node).await.map(drop),
        None => Ok(()),
    }
}

async fn supervise(process: Process) {
    let mut supervisor = Supervisor::default();
    loop {
        process.sleep(TICK).await;
        if process.node().memory.has_begun {
            check_followers(&mut supervisor, &process).await;
        }
    }
}

async fn check_followers(supervisor: &mut Supervisor, process: &Process) {
    let applied = process.applied();
    let known = applied.metadata.replica_nodes(process.id).cloned().unwrap_or_default();
    match supervisor.check_lease(lease(process)) {
        Precaution::Hold => return,
        Precaution::TerminateClients if process.world.has(Safeguard::ClientsEndFirst) => {
            process.world.event(format_args!("node {} terminates its clients", process.id));
            process.node().terminate(process.now(), |_| true);
        }
        _ => {}
    }
    let mut in_sync = applied.metadata.in_sync_replica_nodes(process.id);
    in_sync.extend(applied.metadata.has_standby_in_sync(process.id).then_some(STANDBY));
    match next_step(supervisor, process, &in_sync) {
        Step::Wait => {}
        Step::Disconnect(_) => unreachable!("simulated WAL senders follow the setting at once"),
        Step::SetNames(names) => {
            process.step().await;
            process.world.event(format_args!("node {} waits for {names:?}", process.id));
            let is_named =
                |id: &&NodeId| names.as_ref().is_some_and(|it| it.contains(&format!("\"{id}\"")));
            process.node().disk.named = [&STANDBY]
                .into_iter()
                .chain(&process.world.ids)
                .filter(is_named)
                .copied()
                .collect();
        }
        Step::Note(name, is_in_sync) => {
            let (node, incarnation) = (process.id, process.node().incarnation);
            let noted = applied.metadata.standby_of(node).map_or(0, |standby| standby.note);
            let note = supervisor.begin_note(noted.max(known.note));
            let command = match NodeId(name.parse().expect("a node id")) {
                STANDBY => {
                    let reads = LogVersion::OURS;
                    let command =
                        StandbyCommand::NoteSync { incarnation, name, is_in_sync, note, reads };
                    MetadataCommand::Standby { node, command }
                }
                follower => {
                    let mut in_sync = known.in_sync;
                    in_sync.retain(|node| *node != follower);
                    in_sync.extend(is_in_sync.then_some(follower));
                    let command = ReplicaCommand::NoteSync { incarnation, in_sync, note };
                    MetadataCommand::Replicas { node, command }
                }
            };
            if process.clone().propose(command).await.is_ok() {
                supervisor.end_note();
            }
        }
    }
}

fn lease(process: &Process) -> Lease {
    let until = process.node().memory.lease_until;
    match until != 0 && !process.has_lease() {
        false => Lease::Held,
        true if process.now() > until + LEASES.until_failover().as_millis() as Time => {
            Lease::MayBeFailedOver(until)
        }
        true => Lease::Lost,
    }
}

fn next_step(supervisor: &mut Supervisor, process: &Process, in_sync: &[NodeId]) -> Step {
    let for_decisions = with_former_followers(&process.decision_followers(), in_sync);
    let applied = process.applied();
    let is_active = applied.is_active(process.id) && lease(process) == Lease::Held;
    let is_kept = |id: &NodeId| match *id {
        STANDBY => is_standby_wanted(in_sync.contains(id), is_active),
        _ => for_decisions.contains(id),
    };
    let (now, node) = (process.now(), process.node());
    let ids = node.disk.streams.keys().chain(in_sync);
    let names: BTreeMap<_, _> = ids.map(|id| (*id, id.to_string())).collect();
    let listed = |(id, name)| {
        let stream = node.disk.streams.get(id);
        let flushed = stream.and_then(|it| it.flushed).filter(|(_, at)| now < at + STREAM_TIMEOUT);
        Listed {
            name: String::as_str(name),
            is_wanted: stream.is_some_and(|it| !it.partitions.is_empty() || is_kept(id)),
            is_in_sync: in_sync.contains(id),
            is_down: applied.metadata.is_down(*id),
            flushed: flushed.map(|(flushed, _)| flushed as u64),
            is_waited_for: flushed.is_some() && node.disk.named.contains(id),
        }
    };
    let listed: Vec<_> = names.iter().map(listed).collect();
    let seen = supervisor.observe(&listed, node.disk.wal.len() as u64, Duration::from_millis(now));
    let named: Vec<_> = node.disk.named.iter().map(NodeId::to_string).collect();
    let named: Vec<_> = named.iter().map(String::as_str).collect();
    supervisor.next_step(&names_for(&named).unwrap_or_default(), &seen)
}
