//! The background workers of a node.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use cluster::NodeId;
use cluster::ddl_log::DdlCommand;
use cluster::metadata::{MetadataCommand, ReplicaCommand};
use cluster::recovery::{Log, fail_over, forget_overruled_decisions, recover};
use cluster::sharding::with_former_followers;
use cluster::standby_sync::{Follower, Seen, Step, names_for, next_step};

use crate::executor::Time;
use crate::postgres::Position;
use crate::process::{Error, Process};
use crate::world::{LEASES, Safeguard, World};
use crate::{clients, replicas};

const TICK: Time = 250;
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
    repeat(TICK, |it| Box::pin(apply_log(it)));
    repeat(TICK, |it| Box::pin(drive_failovers(it)));
    repeat(RECOVERY_INTERVAL, |mut it| Box::pin(async move { recover(&mut it).await.map(drop) }));
    process.clone().spawn(supervise);
    process.clone().spawn(replicas::receive);
    process.clone().spawn(replicas::rebuild);
    process.spawn(clients::work);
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

/// Brings the catalogue up to date, and has a node that is down return.
async fn apply_log(mut process: Process) -> Result<(), Error> {
    replicas::apply_promotions(&process)?;
    let (node, catalog) = (process.id, process.again().catalog);
    if catalog.is_active(node)
        || catalog.metadata.is_failing_over(node)
        || !process.node().memory.is_confirmed
    {
        return Ok(());
    }
    let forgets = process.world.has(Safeguard::OverruledRowsAreDeleted);
    if !forgets || forget_overruled_decisions(&mut process).await? {
        process.propose(MetadataCommand::ReturnNode { node, position: catalog.position }).await?;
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

/// What the supervisor keeps between its checks, as in `pg_ext/src/ha/standby/in_sync.rs`.
#[derive(Default)]
struct Supervisor {
    has_ended_clients: bool,
    written: Position,
    /// For each follower: since when commits wait for it, and when it last had all WAL.
    seen: BTreeMap<NodeId, (Option<u64>, Time)>,
    last_note: u64,
    is_note_open: bool,
}

async fn supervise(process: Process) {
    let mut supervisor = Supervisor { is_note_open: true, ..Supervisor::default() };
    loop {
        process.sleep(TICK).await;
        if process.node().memory.has_begun {
            supervisor.check(&process).await;
        }
    }
}

impl Supervisor {
    async fn check(&mut self, process: &Process) {
        let applied = process.applied();
        let known = applied.metadata.replica_nodes(process.id).cloned().unwrap_or_default();
        if !self.may_act(process) {
            return;
        }
        let note = match self
            .next_step(process, &applied.metadata.in_sync_replica_nodes(process.id))
        {
            Step::Wait => return,
            Step::SetNames(names) => {
                process.step().await;
                process.world.event(format!("node {} waits for {names:?}", process.id));
                let is_named = |id: &&NodeId| {
                    names.as_ref().is_some_and(|it| it.contains(&format!("\"{id}\"")))
                };
                return process.node().disk.named =
                    process.world.ids.iter().filter(is_named).copied().collect();
            }
            Step::Note(name, is_in_sync) => (NodeId(name.parse().expect("a node id")), is_in_sync),
        };
        let mut in_sync = known.in_sync;
        in_sync.retain(|node| *node != note.0);
        in_sync.extend(note.1.then_some(note.0));
        (self.last_note, self.is_note_open) = (self.last_note.max(known.note) + 1, true);
        let incarnation = process.node().incarnation;
        let command = ReplicaCommand::NoteSync { incarnation, in_sync, note: self.last_note };
        let command = MetadataCommand::Replicas { node: process.id, command };
        self.is_note_open = process.clone().propose(command).await.is_err();
    }

    /// Terminates the clients of a node that may have failed over. Returns false while it is too early to tell.
    fn may_act(&mut self, process: &Process) -> bool {
        let lease_until = process.node().memory.lease_until;
        let is_lost = lease_until != 0 && !process.has_lease();
        let may_be_failed_over =
            is_lost && process.now() > lease_until + LEASES.until_failover().as_millis() as Time;
        let had_ended = std::mem::replace(&mut self.has_ended_clients, may_be_failed_over);
        if may_be_failed_over && !had_ended && process.world.has(Safeguard::ClientsEndFirst) {
            process.world.event(format!("node {} terminates its clients", process.id));
            process.node().terminate(process.now(), |_| true);
        }
        !is_lost || may_be_failed_over
    }

    fn next_step(&mut self, process: &Process, in_sync: &[NodeId]) -> Step {
        let for_decisions = with_former_followers(&process.decision_followers(), in_sync);
        let (now, node) = (process.now(), process.node());
        let written = node.disk.wal.len();
        let ids = node.disk.streams.keys().chain(in_sync);
        let names: BTreeMap<_, _> = ids.map(|id| (*id, id.to_string())).collect();
        let follower = |(id, name)| {
            let stream = node.disk.streams.get(id);
            let flushed =
                stream.and_then(|it| it.flushed).filter(|(_, at)| now < at + STREAM_TIMEOUT);
            let (waits_since, confirmed) = self.seen.entry(*id).or_insert((None, now));
            if flushed.is_some_and(|(flushed, _)| flushed >= self.written) {
                *confirmed = now;
            }
            let is_waited_for = flushed.is_some() && node.disk.named.contains(id);
            *waits_since = is_waited_for.then(|| waits_since.unwrap_or(written as u64));
            Follower {
                name: String::as_str(name),
                is_wanted: stream
                    .is_some_and(|it| !it.partitions.is_empty() || for_decisions.contains(id)),
                is_in_sync: in_sync.contains(id),
                has_news: false,
                waits_since: *waits_since,
                flushed: flushed.map(|(flushed, _)| flushed as u64),
                silent: Duration::from_millis(now - *confirmed),
                is_leased: false,
            }
        };
        let followers: Vec<_> = names.iter().map(follower).collect();
        self.written = written;
        let named: Vec<_> = node.disk.named.iter().map(|id| names[id].as_str()).collect();
        let names = &names_for(&named).unwrap_or_default();
        let (written, is_note_open) = (written as u64, self.is_note_open);
        next_step(&Seen { names, written, is_note_open, followers: &followers })
    }
}
