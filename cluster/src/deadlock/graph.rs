//! Waits between transactions, joined from all nodes.

use std::collections::{BTreeSet, HashMap};

use super::{NodeReport, Process, residue};
use crate::NodeId;
use crate::txn::{DistributedId, Gid};

type Processes<'a> = HashMap<(NodeId, i32), &'a Process>;

/// The holder of an awaited lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    /// A process on the node of the wait: its process id and local transaction id.
    Process(i32, u32),
    /// A prepared transaction on the node of the wait, by its gid.
    Prepared(String),
    /// The process on the blocker's node that holds the DDL lock: its process id and local transaction id.
    Token(i32, u32),
}

/// One transaction waits for another.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Edge {
    /// The waiting transaction.
    pub waiter: DistributedId,
    /// The blocking transaction.
    pub blocker: DistributedId,
    /// The node whose lock it is.
    pub at: NodeId,
    /// The process there that waits on the waiter's behalf.
    pub pid: i32,
    /// What holds the lock there on the blocker's behalf.
    pub holder: Holder,
    /// When the wait began, in microseconds by that node's clock.
    pub since: i64,
    /// The mode asked for.
    pub mode: String,
    /// What is to be locked, in words.
    pub object: String,
    /// The table that the lock concerns, if any.
    pub relation: Option<String>,
}

/// Who waits for whom, over all nodes that have reported.
#[derive(Clone, Debug, Default)]
pub struct WaitGraph {
    edges: Vec<Edge>,
    /// Start of each coordinator's transaction.
    started: HashMap<DistributedId, i64>,
    /// Transactions that work on other nodes than their coordinator's.
    distributed: BTreeSet<DistributedId>,
    /// The transaction that has the DDL lock.
    schema_holder: Option<DistributedId>,
}

impl WaitGraph {
    /// Joins reports of different nodes. A transaction whose coordinator did
    /// not report is in the graph by its name alone.
    pub fn join(reports: &[NodeReport]) -> WaitGraph {
        let mut graph = WaitGraph::default();
        let processes: Processes<'_> = reports
            .iter()
            .flat_map(|report| report.processes.iter().map(|p| ((report.node, p.pid), p)))
            .collect();
        let identity = |node, pid| transaction_of(&processes, node, pid);
        for report in reports {
            for process in &report.processes {
                let id = identity(report.node, process.pid);
                if (id.node, id.pid) == (report.node, process.pid) {
                    graph.started.insert(id, process.started);
                } else {
                    graph.distributed.insert(id);
                }
            }
        }
        let prepared_by = |text: &str| {
            let gid = Gid::parse(text)?;
            let coordinator =
                reports.iter().find(|report| report.node == gid.transaction.coordinator)?;
            let low = gid.transaction.xid as u32;
            let process = coordinator.processes.iter().find(|p| p.xid == Some(low))?;
            Some(identity(gid.transaction.coordinator, process.pid))
        };
        for report in reports {
            for wait in &report.waits {
                let waiter = identity(report.node, wait.pid);
                let by_process = wait.blockers.iter().map(|pid| {
                    let transaction =
                        processes.get(&(report.node, *pid)).map_or(0, |p| p.transaction);
                    (identity(report.node, *pid), Holder::Process(*pid, transaction))
                });
                // Without a live coordinator a prepared transaction waits for nobody: recovery will finish it.
                let by_prepared = wait
                    .prepared
                    .iter()
                    .filter_map(|gid| Some((prepared_by(gid)?, Holder::Prepared(gid.clone()))));
                for (blocker, holder) in by_process.chain(by_prepared) {
                    if blocker == waiter {
                        continue;
                    }
                    graph.edges.push(Edge {
                        waiter,
                        blocker,
                        at: report.node,
                        pid: wait.pid,
                        holder,
                        since: wait.since,
                        mode: wait.mode.clone(),
                        object: wait.object.clone(),
                        relation: wait.relation.clone(),
                    });
                }
            }
        }
        graph.add_ddl_lock_waits(reports, &processes);
        graph.edges.sort_by(|a, b| {
            (a.waiter, a.blocker, a.at, a.pid).cmp(&(b.waiter, b.blocker, b.at, b.pid))
        });
        graph
    }

    /// A process that waits for the DDL lock waits for the one that has it.
    fn add_ddl_lock_waits(&mut self, reports: &[NodeReport], processes: &Processes<'_>) {
        let all =
            || reports.iter().flat_map(|report| report.processes.iter().map(|p| (report.node, p)));
        let asked = |wanted: fn(i64) -> bool| {
            all().filter_map(move |(node, p)| {
                Some((node, p, p.schema_since.filter(|at| wanted(*at))?))
            })
        };
        for (there, holder, _) in asked(|since| since == 0) {
            self.schema_holder = Some(transaction_of(processes, there, holder.pid));
            for (at, process, since) in asked(|since| since != 0) {
                self.edges.push(Edge {
                    waiter: transaction_of(processes, at, process.pid),
                    blocker: transaction_of(processes, there, holder.pid),
                    at,
                    pid: process.pid,
                    holder: Holder::Token(holder.pid, holder.transaction),
                    since,
                    mode: "ExclusiveLock".to_owned(),
                    object: "the schema of the cluster".to_owned(),
                    relation: None,
                });
            }
        }
    }

    /// All waits, sorted by waiter and blocker.
    pub fn edges(&self) -> &[Edge] {
        &self.edges
    }

    /// Keeps the waits that a later round also shows, with the same waiter, blocker and start time.
    pub fn confirmed_by(mut self, later: &WaitGraph) -> WaitGraph {
        self.edges.retain(|edge| later.edges.contains(edge));
        self
    }

    /// Drops waits.
    #[cfg(test)]
    pub(super) fn retain(&mut self, keeps: impl Fn(&Edge) -> bool) {
        self.edges.retain(keeps);
    }

    /// The transaction that has the DDL lock, if one has. It waits for a table in short tries, so a check between two
    /// of them misses a deadlock.
    pub fn schema_holder(&self) -> Option<DistributedId> {
        self.schema_holder
    }

    /// Whether the transaction works on other nodes than its coordinator's.
    pub fn is_distributed(&self, transaction: DistributedId) -> bool {
        self.distributed.contains(&transaction)
    }

    /// The order of age, youngest greatest. One whose start is not known counts
    /// as older than all others.
    pub(super) fn start_order(&self, transaction: DistributedId) -> (i64, DistributedId) {
        (self.started.get(&transaction).copied().unwrap_or(i64::MIN), transaction)
    }
}

/// The transaction that a process works for: its own, unless it serves another node's. A session whose coordinator has
/// begun another transaction, and has not used this node in it, is still ending the previous one.
fn transaction_of(processes: &Processes<'_>, node: NodeId, pid: i32) -> DistributedId {
    let process = processes.get(&(node, pid));
    let own = DistributedId { node, pid, transaction: process.map_or(0, |p| p.transaction) };
    let Some(coordinator) = process.and_then(|p| p.serves) else { return own };
    match processes.get(&(coordinator.node, coordinator.pid)) {
        Some(there)
            if there.backend_started == coordinator.started
                && there.coordinates.contains(&residue(node)) =>
        {
            let (node, pid) = (coordinator.node, coordinator.pid);
            DistributedId { node, pid, transaction: there.transaction }
        }
        _ => own,
    }
}
