//! All orders of events of a move's cutover, by the real steps of `cluster::rebalance::cut_over`.
//!
//! Clients write the partition meanwhile. The driver may fail at any step and begin again, the source may fail over to
//! its replica, and so may the driver's node, which is the destination.

use cluster::rebalance::{Cutover, Relocation, cut_over};
use cluster::{NodeId, PartitionNumber, TableId};
use stateright::{Checker, Model, Property};

use crate::replay::{Replay, next_step};
use crate::require;

const SOURCE: NodeId = NodeId(0);
const DESTINATION: NodeId = NodeId(1);
const OLD_REPLICA: NodeId = NodeId(2);
const NEW_REPLICA: NodeId = NodeId(3);
const MOVE: Relocation = Relocation {
    job: 1,
    group: TableId(1),
    partition: PartitionNumber(0),
    source: SOURCE,
    destination: DESTINATION,
    stays: false,
    follows: None,
};
const WRITES: u8 = 3;

const ROWS_ARE_KEPT: &str = "the partition has every row that was committed";
const REPLICA_IS_KEPT: &str = "the moved partition has a replica in sync with all rows";
const NODES_AGREE: &str = "all nodes end the cutover in the same way";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    LockDdl,
    IsStillWanted,
    HoldOffFailover,
    GetReady,
    LockTables(NodeId),
    ApplyLastChanges,
    CheckReplicas,
    ReplaceTables,
    Commit,
}

struct Driver<'a, 'b> {
    replay: &'a Replay<'b, Step>,
    left_out: Option<Step>,
}

impl Driver<'_, '_> {
    async fn ask(&self, step: Step) -> bool {
        self.left_out == Some(step) || self.replay.take(step).await
    }

    async fn take(&self, step: Step) -> Result<(), ()> {
        require(self.ask(step).await).ok_or(())
    }
}

impl Cutover for Driver<'_, '_> {
    type Error = ();

    async fn lock_ddl(&mut self) -> Result<(), ()> {
        self.take(Step::LockDdl).await
    }

    async fn is_still_wanted(&mut self) -> Result<bool, ()> {
        Ok(self.ask(Step::IsStillWanted).await)
    }

    async fn hold_off_failover(&mut self) -> Result<(), ()> {
        self.take(Step::HoldOffFailover).await
    }

    async fn get_ready(&mut self) -> Result<(), ()> {
        self.take(Step::GetReady).await
    }

    async fn lock_tables(&mut self, node: NodeId) -> Result<(), ()> {
        self.take(Step::LockTables(node)).await
    }

    async fn apply_last_changes(&mut self) -> Result<(), ()> {
        self.take(Step::ApplyLastChanges).await
    }

    async fn check_replicas(&mut self) -> Result<(), ()> {
        self.take(Step::CheckReplicas).await
    }

    async fn replace_tables(&mut self) -> Result<(), ()> {
        self.take(Step::ReplaceTables).await
    }
}

/// The cutover's transaction, until it has ended on all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Transaction {
    answers: Vec<bool>,
    has_ddl_lock: bool,
    has_locked_source: bool,
    is_intent: bool,
    /// Whether the driver's node has committed its part, while the others are prepared.
    is_committed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    transaction: Transaction,
    /// Where the shard map of the other nodes has the partition.
    owner: NodeId,
    written: u8,
    /// The rows of each node's table.
    rows: [u8; 4],
    is_new_replica_in_sync: bool,
    is_overruled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    ClientWrites,
    DriverGoesOn,
    DriverFails,
    NewReplicaGetsInSync,
    OthersCommit,
    SourceFailsOver,
    DriversNodeFailsOver,
}

impl World {
    fn rows(&self, node: NodeId) -> u8 {
        self.rows[node.0 as usize]
    }

    fn write(&mut self) -> Option<()> {
        require(self.written < WRITES && !self.transaction.has_locked_source)?;
        let replica = match self.owner {
            SOURCE => Some(OLD_REPLICA),
            DESTINATION => self.is_new_replica_in_sync.then_some(NEW_REPLICA),
            _ => None,
        };
        replica.into_iter().chain([self.owner]).for_each(|node| self.rows[node.0 as usize] += 1);
        self.written += 1;
        Some(())
    }

    /// Carries out a step of the driver, and returns its answer.
    fn take(&mut self, step: Step) -> bool {
        match step {
            Step::LockDdl => self.transaction.has_ddl_lock = true,
            Step::IsStillWanted => return self.owner == SOURCE,
            Step::HoldOffFailover => self.transaction.is_intent = true,
            Step::GetReady | Step::ApplyLastChanges => {
                for copy in [DESTINATION, NEW_REPLICA] {
                    self.rows[copy.0 as usize] = self.rows(SOURCE);
                }
            }
            Step::LockTables(node) => self.transaction.has_locked_source |= node == SOURCE,
            Step::CheckReplicas => return self.is_new_replica_in_sync,
            // DROP TABLE takes the lock, if nothing has before.
            Step::ReplaceTables => self.transaction.has_locked_source = true,
            Step::Commit => self.transaction.is_committed = true,
        }
        true
    }
}

/// The protocol, without one of its steps or with all.
struct Protocol {
    left_out: Option<Step>,
}

impl Model for Protocol {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        let (transaction, written, rows, is_new_replica_in_sync, is_overruled) = Default::default();
        vec![World {
            transaction,
            owner: SOURCE,
            written,
            rows,
            is_new_replica_in_sync,
            is_overruled,
        }]
    }

    fn actions(&self, _: &World, events: &mut Vec<Event>) {
        use Event::*;
        events.extend([ClientWrites, DriverGoesOn, DriverFails, NewReplicaGetsInSync]);
        events.extend([OthersCommit, SourceFailsOver, DriversNodeFailsOver]);
    }

    fn next_state(&self, before: &World, event: Event) -> Option<World> {
        let (mut world, transaction) = (before.clone(), &before.transaction);
        match event {
            Event::ClientWrites => world.write()?,
            Event::DriverGoesOn => {
                require(world.owner != DESTINATION)?;
                let step = next_step(&transaction.answers, async |replay: &Replay<Step>| {
                    let mut driver = Driver { replay, left_out: self.left_out };
                    cut_over(&mut driver, &MOVE).await == Ok(true) && driver.ask(Step::Commit).await
                })?;
                let answer = world.take(step);
                world.transaction.answers.push(answer);
            }
            Event::DriverFails => {
                require(!transaction.is_committed)?;
                world.transaction = Transaction::default();
            }
            Event::NewReplicaGetsInSync => world.is_new_replica_in_sync = true,
            Event::OthersCommit => {
                require(transaction.is_committed)?;
                (world.owner, world.transaction) = (DESTINATION, Transaction::default());
            }
            Event::SourceFailsOver => {
                require(world.owner == SOURCE && !transaction.has_ddl_lock)?;
                world.owner = OLD_REPLICA;
            }
            // Its replica node lacks the decision, so the other parts are rolled back.
            Event::DriversNodeFailsOver => {
                require(transaction.is_committed && !transaction.is_intent)?;
                (world.is_overruled, world.transaction) = (true, Transaction::default());
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ROWS_ARE_KEPT, |_, it: &World| it.rows(it.owner) == it.written),
            Property::always(REPLICA_IS_KEPT, |_, it: &World| {
                it.owner != DESTINATION
                    || (it.is_new_replica_in_sync && it.rows(NEW_REPLICA) == it.written)
            }),
            Property::always(NODES_AGREE, |_, it: &World| !it.is_overruled),
            Property::sometimes("clients write before and after the cutover", |_, it: &World| {
                it.owner == DESTINATION && (1..it.written).contains(&it.rows(SOURCE))
            }),
        ]
    }
}

#[test]
fn no_order_of_events_loses_a_row_or_a_replica() {
    Protocol { left_out: None }.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_safeguard_is_needed() {
    for (step, broken) in [
        (Step::LockDdl, ROWS_ARE_KEPT),
        (Step::IsStillWanted, ROWS_ARE_KEPT),
        (Step::HoldOffFailover, NODES_AGREE),
        (Step::LockTables(SOURCE), ROWS_ARE_KEPT),
        (Step::ApplyLastChanges, ROWS_ARE_KEPT),
        (Step::CheckReplicas, REPLICA_IS_KEPT),
    ] {
        let checked = Protocol { left_out: Some(step) }.checker().spawn_bfs().join();
        assert!(checked.discovery(broken).is_some(), "without {step:?}, {broken} all the same");
    }
}
