//! All orders of events of one distributed commit whose coordinator may fail over to its replica.
//!
//! The coordinator has written its own partition, and a participant has prepared its part. The metadata log, the choice
//! of the target, the supervisor's next step and recovery's verdict are the real rules. The order of steps around them
//! follows `pg_ext`, and each safeguard in it can be left out, to show that the model finds the fault.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use cluster::ddl_log::DdlCommand;
use cluster::metadata::{
    FailoverOutcome, Metadata, MetadataCommand, NodeRecord, NodeState, Outcome, ReplicaCommand,
};
use cluster::sharding::{FailoverPlan, Replicated, Survey, plan_failover};
use cluster::standby_sync::{Follower, Seen, Step, names_for, next_step};
use cluster::txn::{
    CoordinatorRecord, Incarnation, LocalOutcome, TransactionName, Verdict, decide,
};
use cluster::{ClusterId, LogLimits, NodeId, PartitionNumber, SystemIdentifier, TableId};
use stateright::{Checker, Model, Property};

use crate::require;

const COORDINATOR: NodeId = NodeId(1);
const REPLICA: NodeId = NodeId(2);
const INCARNATION: Incarnation = Incarnation(10);
const TRANSACTION: TransactionName =
    TransactionName { coordinator: COORDINATOR, incarnation: INCARNATION, xid: 5 };
const STREAM: &str = "replica";

/// How often the coordinator loses its lease, by a crash or otherwise.
const FAULTS: u8 = 2;
/// The first report brings the replica in sync. The others can take it out and in again.
const REPORTS: u64 = 3;
/// The epoch grows when the coordinator is marked down, and when it returns.
const LAST_EPOCH: u64 = 6;

const ACKNOWLEDGED_IS_KEPT: &str = "an acknowledged commit is kept";
const ALL_OR_NOTHING: &str = "the transaction is on both nodes or on none";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Safeguard {
    /// The log marks a node down only when its lease has expired.
    LeaseExpiresFirst,
    /// The log takes a replica out of sync before commits stop waiting for it.
    ReportBeforeRelease,
    /// The supervisor checks again whether it is cut off after it has read the log.
    SecondCheckOfLease,
    /// A terminated backend without a lease does not go on after its wait.
    SilenceAfterTermination,
    /// Recovery acts only on a commit that the replica has.
    RecoveryWaitsForReplica,
    /// The outcome of a failover overrules the coordinator's decision row.
    OutcomeOverrules,
    /// The coordinator deletes an overruled row before it returns.
    OverruledRowIsDeleted,
}

/// A state of the metadata log, with a digest, since `Metadata` has no hash.
#[derive(Clone, PartialEq, Eq)]
struct Log(Arc<Metadata>, u64);

impl Hash for Log {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.1.hash(hasher);
    }
}

impl std::fmt::Debug for Log {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (self.is_down(), self.0.replica_nodes(COORDINATOR), self.outcome()).fmt(out)
    }
}

impl Log {
    /// Two active nodes; the second has the replica of the first in sync.
    fn new() -> Log {
        let first = NodeRecord {
            id: COORDINATOR,
            name: "one".into(),
            connstr: "host=one".into(),
            system_identifier: SystemIdentifier(1),
            state: NodeState::Active,
        };
        let (cluster_id, limits) = (ClusterId("c".into()), LogLimits::default());
        let (name, connstr) = ("two".into(), "host=two".into());
        let begin = DdlCommand::BeginIncarnation { node: COORDINATOR, incarnation: INCARNATION };
        let commands = [
            MetadataCommand::CreateCluster { cluster_id, first, limits },
            MetadataCommand::Ddl(begin),
            MetadataCommand::AddNode { name, connstr, system_identifier: SystemIdentifier(2) },
            MetadataCommand::ActivateNode { node: REPLICA },
            report(true, 1),
        ];
        commands
            .into_iter()
            .try_fold(Log(Arc::default(), 0), |log, it| log.after(it))
            .expect("applied")
    }

    /// `None` if the command is refused.
    fn after(&self, command: MetadataCommand) -> Option<Log> {
        let mut metadata = Metadata::clone(&self.0);
        if let Outcome::Refused(_) = metadata.apply(command) {
            return None;
        }
        let mut hasher = DefaultHasher::new();
        serde_json::to_string(&metadata).expect("JSON").hash(&mut hasher);
        Some(Log(Arc::new(metadata), hasher.finish()))
    }

    fn is_down(&self) -> bool {
        !self.0.active_nodes().contains(&COORDINATOR)
    }

    fn is_in_sync(&self) -> bool {
        self.0.in_sync_replica_nodes(COORDINATOR) == [REPLICA]
    }

    fn outcome(&self) -> Option<bool> {
        self.0.failover_outcome(COORDINATOR).map(|outcome| outcome.commits(TRANSACTION))
    }
}

fn about_replicas(command: ReplicaCommand) -> MetadataCommand {
    MetadataCommand::Replicas { node: COORDINATOR, command }
}

fn report(is_in_sync: bool, note: u64) -> MetadataCommand {
    let in_sync = BTreeSet::from_iter(is_in_sync.then_some(REPLICA));
    about_replicas(ReplicaCommand::NoteSync { incarnation: INCARNATION, in_sync, note })
}

/// How far the coordinator's backend has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Backend {
    BeforeCommit,
    WaitsForReplica,
    AfterWait,
    SecondPhase,
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    log: Log,
    /// The coordinator's copy of the log, which may be older.
    copy: Log,
    faults: u8,
    has_lease: bool,
    backend: Backend,
    is_terminated: bool,
    is_acknowledged: bool,
    /// Whether the commit is on the coordinator's disk.
    is_written: bool,
    has_decision_row: bool,
    /// Whether the replica node has the commit.
    is_received: bool,
    /// Whether the replica node has ended the stream and recorded the outcome.
    is_failed_over: bool,
    /// The end of the WAL when commits began to wait for the replica; `None` while they do not wait.
    waits_since: Option<u64>,
    /// Whether the supervisor has checked the lease, and reads the log next.
    has_checked_lease: bool,
    /// Whether the participant has committed its part; `None` while that is prepared.
    part: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    BackendGoesOn,
    TerminationEndsWait,
    ReplicaReceives,
    LeaseExpires,
    LeaseIsRenewed,
    Crash,
    CopyCatchesUp,
    SupervisorChecksLease,
    SupervisorActs { is_replica_silent: bool },
    MarkDown,
    FailoverGoesOn,
    CoordinatorReturns,
    CoordinatorRecovers,
    ParticipantFollowsOutcome,
}

const EVENTS: [Event; 15] = [
    Event::BackendGoesOn,
    Event::TerminationEndsWait,
    Event::ReplicaReceives,
    Event::LeaseExpires,
    Event::LeaseIsRenewed,
    Event::Crash,
    Event::CopyCatchesUp,
    Event::SupervisorChecksLease,
    Event::SupervisorActs { is_replica_silent: false },
    Event::SupervisorActs { is_replica_silent: true },
    Event::MarkDown,
    Event::FailoverGoesOn,
    Event::CoordinatorReturns,
    Event::CoordinatorRecovers,
    Event::ParticipantFollowsOutcome,
];

impl World {
    /// Whether the coordinator's own write is in the partition that the cluster uses.
    fn is_kept(&self) -> bool {
        if self.is_failed_over { self.is_received } else { self.is_written }
    }

    fn is_wait_over(&self) -> bool {
        self.waits_since.is_none() || self.is_received == self.is_written
    }

    fn check_lease(&mut self) {
        self.is_terminated |= !self.has_lease && self.backend != Backend::Gone;
    }

    fn lose_lease(&mut self) -> Option<()> {
        require(self.faults < FAULTS)?;
        (self.faults, self.has_lease) = (self.faults + 1, false);
        Some(())
    }

    fn fail_over(&mut self) -> Option<()> {
        let command = if !self.log.0.is_failing_over(COORDINATOR) {
            let partition = Replicated {
                group: TableId(1),
                partition: PartitionNumber(0),
                node: COORDINATOR,
                replicas: self.log.0.in_sync_replica_nodes(COORDINATOR),
                wanted: 1,
            };
            let partitions = &[partition];
            let survey =
                Survey { partitions, unreachable: &[], recorded_target: None, is_forced: false };
            require(matches!(plan_failover(&survey), FailoverPlan::Promote { .. }))?;
            ReplicaCommand::BeginTakeover
        } else if self.log.outcome().is_none() {
            self.is_failed_over = true;
            let committed =
                BTreeSet::from_iter(self.is_received.then_some((INCARNATION, TRANSACTION.xid)));
            let outcome = FailoverOutcome { target: REPLICA, incarnation: INCARNATION, committed };
            ReplicaCommand::RecordOutcome(outcome)
        } else {
            ReplicaCommand::EndTakeover
        };
        self.log = self.log.after(about_replicas(command))?;
        Some(())
    }
}

/// The protocol, without one of its safeguards or with all.
struct Protocol {
    left_out: Option<Safeguard>,
}

impl Protocol {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.left_out != Some(safeguard)
    }

    fn run_backend(&self, world: &mut World) -> Option<()> {
        world.backend = match world.backend {
            Backend::BeforeCommit => {
                (world.is_written, world.has_decision_row) = (true, true);
                Backend::WaitsForReplica
            }
            Backend::WaitsForReplica => {
                require(world.is_wait_over()).map(|()| Backend::AfterWait)?
            }
            Backend::AfterWait
                if world.is_terminated
                    && !world.has_lease
                    && self.has(Safeguard::SilenceAfterTermination) =>
            {
                Backend::Gone
            }
            Backend::AfterWait => Backend::SecondPhase,
            Backend::SecondPhase => {
                world.part.get_or_insert(true);
                world.is_acknowledged = true;
                Backend::Gone
            }
            Backend::Gone => return None,
        };
        Some(())
    }

    fn supervise(&self, world: &mut World, is_replica_silent: bool) -> Option<()> {
        require(std::mem::take(&mut world.has_checked_lease))?;
        if self.has(Safeguard::SecondCheckOfLease) {
            world.check_lease();
        }
        let is_streaming = !is_replica_silent && !world.is_failed_over;
        let follower = Follower {
            name: STREAM,
            is_wanted: true,
            is_in_sync: world.copy.is_in_sync()
                && (is_streaming || self.has(Safeguard::ReportBeforeRelease)),
            is_down: false,
            has_news: false,
            waits_since: world.waits_since,
            flushed: is_streaming.then_some(world.is_received.into()),
            silent: if is_streaming { Duration::ZERO } else { Duration::MAX },
            is_leased: false,
        };
        let names = world.waits_since.and_then(|_| names_for(&[STREAM])).unwrap_or_default();
        let written = world.is_written.into();
        match next_step(&Seen {
            names: &names,
            written,
            is_note_open: false,
            followers: &[follower],
        }) {
            // The model's WAL sender follows the setting at once.
            Step::Wait | Step::Disconnect(_) => {}
            Step::SetNames(names) => world.waits_since = names.map(|_| written),
            Step::Note(_, is_in_sync) => {
                let note = world.log.0.replica_nodes(COORDINATOR)?.note + 1;
                require(note <= REPORTS)?;
                world.log = world.log.after(report(is_in_sync, note)).unwrap_or(world.log.clone());
                world.copy = world.log.clone();
            }
        }
        Some(())
    }

    fn recover(&self, world: &mut World) -> Option<()> {
        require(world.part.is_none())?;
        require(world.is_wait_over() || !self.has(Safeguard::RecoveryWaitsForReplica))?;
        let is_over = world.backend == Backend::Gone;
        let record = CoordinatorRecord {
            outcome: if is_over { LocalOutcome::Over } else { LocalOutcome::InProgress },
            has_decision: world.has_decision_row,
        };
        let overruling = world.copy.outcome().filter(|_| self.has(Safeguard::OutcomeOverrules));
        world.part = overruling.or(match decide(record, true) {
            Verdict::Commit => Some(true),
            Verdict::Rollback => Some(false),
            Verdict::Wait | Verdict::Undecided => None,
        });
        Some(())
    }

    fn come_back(&self, world: &mut World) -> Option<()> {
        require(world.log.is_down() && !world.log.0.is_failing_over(COORDINATOR))?;
        if let Some(is_committed) = world.log.outcome() {
            // The node drops its partition first, for which it needs the backend's locks.
            require(matches!(world.backend, Backend::SecondPhase | Backend::Gone))?;
            world.has_decision_row &= is_committed || !self.has(Safeguard::OverruledRowIsDeleted);
        }
        let position = Default::default();
        world.log = world.log.after(MetadataCommand::ReturnNode {
            node: COORDINATOR,
            position,
            follows_outcome: true,
        })?;
        world.copy = world.log.clone();
        Some(())
    }
}

impl Model for Protocol {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            log: Log::new(),
            copy: Log::new(),
            faults: 0,
            has_lease: true,
            backend: Backend::BeforeCommit,
            is_terminated: false,
            is_acknowledged: false,
            is_written: false,
            has_decision_row: false,
            is_received: false,
            is_failed_over: false,
            waits_since: Some(0),
            has_checked_lease: false,
            part: None,
        }]
    }

    fn actions(&self, _: &World, events: &mut Vec<Event>) {
        events.extend(EVENTS);
    }

    fn next_state(&self, before: &World, event: Event) -> Option<World> {
        let mut world = before.clone();
        match event {
            Event::BackendGoesOn => self.run_backend(&mut world)?,
            Event::TerminationEndsWait => {
                require(world.is_terminated && world.backend == Backend::WaitsForReplica)?;
                world.backend = Backend::Gone;
            }
            Event::ReplicaReceives => {
                world.is_received |= world.is_written && !world.is_failed_over
            }
            Event::LeaseExpires => require(world.has_lease).and_then(|()| world.lose_lease())?,
            Event::LeaseIsRenewed => {
                require(!world.log.is_down())?;
                (world.has_lease, world.copy) = (true, world.log.clone());
            }
            Event::Crash => {
                world.lose_lease()?;
                (world.backend, world.has_checked_lease) = (Backend::Gone, false);
            }
            Event::CopyCatchesUp => world.copy = world.log.clone(),
            Event::SupervisorChecksLease => {
                world.check_lease();
                world.has_checked_lease = true;
            }
            Event::SupervisorActs { is_replica_silent } => {
                self.supervise(&mut world, is_replica_silent)?
            }
            Event::MarkDown => {
                require(!world.log.is_down())?;
                if world.has_lease {
                    require(!self.has(Safeguard::LeaseExpiresFirst) && world.faults < FAULTS)?;
                    world.faults += 1;
                }
                world.log = world.log.after(MetadataCommand::MarkDown { node: COORDINATOR })?;
            }
            Event::FailoverGoesOn => world.fail_over()?,
            Event::CoordinatorReturns => {
                // A node that returns without a lease could be marked down again without end.
                require(world.log.0.epoch() < LAST_EPOCH)?;
                self.come_back(&mut world)?;
            }
            Event::CoordinatorRecovers => self.recover(&mut world)?,
            Event::ParticipantFollowsOutcome => world.part = world.part.or(world.log.outcome()),
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ACKNOWLEDGED_IS_KEPT, |_, it: &World| {
                !it.is_acknowledged || it.is_kept()
            }),
            Property::always(ALL_OR_NOTHING, |_, it: &World| {
                it.part.is_none_or(|part| part == it.is_kept())
            }),
            Property::sometimes("a failover keeps an acknowledged commit", |_, it: &World| {
                it.is_failed_over && it.is_acknowledged
            }),
            Property::sometimes("a commit goes on without the replica", |_, it: &World| {
                it.is_acknowledged && !it.is_received
            }),
            Property::sometimes("a node returns whose commit was lost", |_, it: &World| {
                it.is_written && it.part == Some(false) && !it.log.is_down()
            }),
        ]
    }
}

#[test]
fn no_order_of_events_loses_or_divides_a_commit() {
    Protocol { left_out: None }.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_safeguard_is_needed() {
    for (safeguard, broken) in [
        (Safeguard::LeaseExpiresFirst, ACKNOWLEDGED_IS_KEPT),
        (Safeguard::ReportBeforeRelease, ACKNOWLEDGED_IS_KEPT),
        (Safeguard::SecondCheckOfLease, ACKNOWLEDGED_IS_KEPT),
        (Safeguard::SilenceAfterTermination, ACKNOWLEDGED_IS_KEPT),
        (Safeguard::RecoveryWaitsForReplica, ALL_OR_NOTHING),
        (Safeguard::OutcomeOverrules, ALL_OR_NOTHING),
        (Safeguard::OverruledRowIsDeleted, ALL_OR_NOTHING),
    ] {
        let checked = Protocol { left_out: Some(safeguard) }.checker().spawn_bfs().join();
        assert!(
            checked.discovery(broken).is_some(),
            "without {safeguard:?}, {broken} all the same"
        );
    }
}
