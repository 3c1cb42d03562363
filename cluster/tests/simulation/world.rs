//! The cluster of one run.

use std::cell::{Cell, RefCell, RefMut};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use cluster::NodeId;
use cluster::lease::Leases;
use cluster::txn::Incarnation;

use crate::check::{self, History, Summary};
use crate::executor::{Executor, Time, Turn};
use crate::faults::{self, Faults};
use crate::log::{self, Raft};
use crate::postgres::Node;
use crate::{standbys, workers};

pub const LEASES: Leases = Leases { node_timeout: Duration::from_secs(10), setting: None };
/// How long clients work and faults happen.
pub const LIFETIME: Time = 30_000;
/// The time after that within which all has to be well. A process may stall at the last moment.
const HEALING: Time = 60_000;

/// A precaution of the product that a run can leave out, to show that the checks find the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safeguard {
    /// The log marks a node down only when its lease has expired.
    LeaseExpiresFirst,
    /// A node terminates its clients before its commits stop waiting for the replica that has replaced it.
    ClientsEndFirst,
    /// A terminated backend without a lease does not go on after its wait.
    SilenceAfterTermination,
    /// A node does not serve while its followers may lack a commit that is visible.
    UnconfirmedIsHidden,
    /// A node tells recovery when its followers may lack the end of a part.
    UnconfirmedIsReported,
    /// Recovery acts only on a commit that the followers have.
    RecoveryWaitsForFollowers,
    /// A PREPARE fails after its node has promised an abort.
    PromiseBinds,
    /// A node deletes the decision rows that its failover has overruled before it returns.
    OverruledRowsAreDeleted,
    /// A promoted standby answers for the incarnations of its primary.
    StandbyInherits,
    /// A standby repeats a request for its promotion whose answer was lost.
    StandbyAsksAgain,
    /// An old copy of a data directory promises no abort, lists no replicas and takes no part in a schema change.
    OldCopyKnowsNothing,
    /// The destination's commit decides a cutover, because the log does not have the rows.
    CutoverLeavesIntent,
    /// A replica stays while its node may have to run its promotion again.
    PromotedReplicaIsKept,
    /// A node reports only those schema changes as applied that its followers have.
    ReportedPositionIsConfirmed,
    /// A failover that promotes nothing ends without the DDL lock.
    EmptyFailoverTakesNoLock,
}

impl Safeguard {
    pub const ALL: [Safeguard; 15] = [
        Safeguard::LeaseExpiresFirst,
        Safeguard::ClientsEndFirst,
        Safeguard::SilenceAfterTermination,
        Safeguard::UnconfirmedIsHidden,
        Safeguard::UnconfirmedIsReported,
        Safeguard::RecoveryWaitsForFollowers,
        Safeguard::PromiseBinds,
        Safeguard::OverruledRowsAreDeleted,
        Safeguard::StandbyInherits,
        Safeguard::StandbyAsksAgain,
        Safeguard::OldCopyKnowsNothing,
        Safeguard::CutoverLeavesIntent,
        Safeguard::PromotedReplicaIsKept,
        Safeguard::ReportedPositionIsConfirmed,
        Safeguard::EmptyFailoverTakesNoLock,
    ];

    fn needs_schema_changes(self) -> bool {
        use Safeguard::*;
        matches!(
            self,
            OldCopyKnowsNothing
                | CutoverLeavesIntent
                | PromotedReplicaIsKept
                | ReportedPositionIsConfirmed
                | EmptyFailoverTakesNoLock
        )
    }

    /// Where the search for a fault without this safeguard begins. The rare ones have a seed that has shown theirs.
    pub fn first_seed(self) -> u64 {
        match self {
            Safeguard::RecoveryWaitsForFollowers => 4502,
            Safeguard::PromiseBinds => 48_448,
            Safeguard::OldCopyKnowsNothing => 57_173,
            Safeguard::ReportedPositionIsConfirmed => 4188,
            Safeguard::EmptyFailoverTakesNoLock => 677_107,
            _ => 0,
        }
    }
}

pub struct World {
    /// A task belongs to an incarnation of a node, or to none.
    pub executor: Executor<Option<(NodeId, Incarnation)>>,
    pub ids: Vec<NodeId>,
    nodes: Vec<RefCell<Node>>,
    /// The number of replicas that each partition is to have.
    pub replicas: u16,
    /// Whether partitions are moved and the table is altered beside the clients' transactions.
    pub has_schema_changes: bool,
    /// Whether standbys fail to take their nodes' places where replicas may do so.
    pub has_lost_standbys: bool,
    pub raft: RefCell<Raft>,
    pub faults: RefCell<Faults>,
    pub history: RefCell<History>,
    /// What has happened, if that is recorded.
    pub events: RefCell<Option<Vec<String>>>,
    pub left_out: Cell<Option<Safeguard>>,
}

impl World {
    /// A cluster of three to five nodes, or of `count`, with one partition on each.
    pub fn new(seed: u64, count: Option<u32>, left_out: Option<Safeguard>) -> Rc<World> {
        let executor = Executor::new(seed);
        let count = count.unwrap_or_else(|| executor.within(3..6) as u32);
        let ids: Vec<_> = (1..=count).map(NodeId).collect();
        let raft = Raft::new(&ids);
        let schema = Rc::new(raft.entries[0].schema.clone());
        let node = |partition: usize| {
            let (id, incarnation) = (ids[partition], Incarnation(0));
            let (disk, original, memory) = Default::default();
            let mut node = Node {
                id,
                incarnation,
                is_running: false,
                frozen_until: 0,
                disk,
                original,
                memory,
            };
            node.disk.tables.rows.entry(partition).or_default();
            node.disk.tables.schema = schema.clone();
            RefCell::new(node)
        };
        Rc::new(World {
            nodes: (0..ids.len()).map(node).collect(),
            replicas: executor.within(1..3) as u16,
            has_schema_changes: left_out
                .map_or(executor.one_in(2), Safeguard::needs_schema_changes),
            has_lost_standbys: seed % 7 == 1,
            raft: RefCell::new(raft),
            faults: RefCell::default(),
            history: RefCell::default(),
            events: RefCell::default(),
            executor,
            ids,
            left_out: Cell::new(left_out),
        })
    }

    pub fn run(self: &Rc<World>) -> Result<Summary, String> {
        if self.executor.one_in(3) {
            let with_standby = self.ids.iter().filter(|_| self.executor.one_in(2));
            with_standby.for_each(|id| standbys::add(self, *id));
        }
        self.ids.iter().for_each(|id| self.start(*id));
        self.executor.spawn(None, log::lead(self.clone()));
        self.executor.spawn(None, faults::cause(self.clone()));
        self.run_until(LIFETIME);
        let trouble = loop {
            self.run_until(self.now() + 1000);
            let trouble = check::trouble(self);
            if trouble.is_none() || self.now() > LIFETIME + HEALING {
                break trouble;
            }
        };
        self.executor.clear();
        check::verdict(self, trouble)
    }

    fn run_until(&self, end: Time) {
        self.executor.run_until(end, |owner| {
            let Some((id, incarnation)) = *owner else { return Turn::Run };
            match &*self.node(id) {
                node if !node.is_running || node.incarnation != incarnation => Turn::Drop,
                node if node.frozen_until > self.now() => Turn::Later(node.frozen_until),
                _ => Turn::Run,
            }
        });
    }

    pub fn start(self: &Rc<World>, id: NodeId) {
        if self.node(id).disk.is_replaced {
            return;
        }
        self.event(format_args!("node {id} starts"));
        self.node(id).start(self.now());
        workers::start(self, id);
    }

    pub fn now(&self) -> Time {
        self.executor.now()
    }

    pub fn node(&self, id: NodeId) -> RefMut<'_, Node> {
        self.nodes[id.0 as usize - 1].borrow_mut()
    }

    /// Whether a node's server runs and is not frozen.
    pub fn is_up(&self, id: NodeId) -> bool {
        let node = self.node(id);
        node.is_running && node.frozen_until <= self.now()
    }

    pub fn can_send(&self, from: NodeId, to: NodeId) -> bool {
        from == to || !self.faults.borrow().is_cut(from, to, self.now())
    }

    /// Whether two nodes are up and can exchange messages of the log and changes of replicas, as an old copy cannot.
    pub fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        let takes_part = |id| self.is_up(id) && !self.node(id).is_old_copy();
        takes_part(one)
            && takes_part(other)
            && self.can_send(one, other)
            && self.can_send(other, one)
    }

    pub fn has(&self, safeguard: Safeguard) -> bool {
        self.left_out.get() != Some(safeguard)
    }

    pub fn event(&self, text: impl Display) {
        if let Some(events) = &mut *self.events.borrow_mut() {
            events.push(format!("{:>6} {text}", self.now()));
        }
    }
}
