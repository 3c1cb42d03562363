//! Both ends of the requests that verification makes of a node, this one or another.

use std::str::FromStr;
use std::time::{Duration, Instant};

use cluster::row_log::RowLogPosition;
use cluster::txn::SnapshotAttempts;
use cluster::{NodeId, TableId, environment};
use pg::guc::set_setting;
use pg::json::to_json;
use pg::relation::owner_of;
use pg::transaction::in_subtransaction;
use pg::wait::WaitEvent;
use pg::{OrRaise, Report, guc, locks, wait};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use crate::catalog::relation::no_such_table;
use crate::catalog::{ActingAs, registry};
use crate::ddl::rows_here;
use crate::ha::replicas;
use crate::node::identity::my_identity;
use crate::node::member_list::wait_for_returned_nodes;
use crate::rpc::query::RemoteQuery;
use crate::tables::{replicated, row_log};
use crate::timeouts::VERIFICATION_APPLY_TIMEOUT;
use crate::txn::in_doubt;

/// What queries need besides the fixed environment.
const SETTINGS: [environment::Setting; 3] = [
    // The planner would prove from a partition's bounds that no row is outside of them.
    ("constraint_exclusion", "off"),
    ("shardman.global_snapshot", "on"),
    ("shardman.read_replicas", "off"),
];

/// The values of a row as text.
pub type Row = Vec<Option<String>>;

/// The role as which a query runs.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Role {
    /// The calling superuser, for queries that call no function of a user.
    Caller,
    /// A table's owner, whose index and partition expressions the query may evaluate.
    OwnerOf(TableId),
}

/// What a node is asked to do.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Runs a query and returns its rows.
    Query(Role, String),
    /// Keeps a table's definition and partitions as they are until the transaction ends, and waits
    /// for the prepared transactions that have written it and for the entries of its log.
    Settle(TableId),
    /// Waits until a node has received all changes for its replicas of this node's partitions.
    AwaitReceivedBy(NodeId),
    /// Waits until the replicas on this node have all changes that were received from a node.
    AwaitAppliedFrom(NodeId),
}

/// The nodes that hold tables, and the pace at which they are asked.
pub struct Nodes {
    ids: Vec<NodeId>,
    this_node: NodeId,
    /// The share of the time in which a query runs.
    effort: f64,
}

impl Nodes {
    /// All nodes that hold tables. Fails if one is not active, since the result would be incomplete.
    pub fn all(effort: f64) -> Result<Nodes, Report> {
        wait_for_returned_nodes()?;
        let (this_node, registry) = (my_identity()?.node_id, registry()?);
        let members: Vec<_> = registry.members().iter().filter(|it| !it.is_witness).collect();
        if let Some(missing) = members.iter().find(|member| !member.is_active) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("cannot verify tables while node {} is not active", missing.id),
            )
            .hint("Try again when shardman.nodes shows all nodes as active."));
        }
        Ok(Nodes { ids: members.iter().map(|member| member.id).collect(), this_node, effort })
    }

    /// The ids of the nodes.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.ids.iter().copied()
    }

    /// The node of this session.
    pub fn this_node(&self) -> NodeId {
        self.this_node
    }

    /// Runs a query on a node, and then pauses in proportion to the time that it took.
    pub fn query(&self, node: NodeId, role: Role, statement: &str) -> Result<Vec<Row>, Report> {
        self.paced(|| self.ask(node, &Request::Query(role, statement.to_owned())))
    }

    fn paced(&self, query: impl FnOnce() -> Result<Vec<Row>, Report>) -> Result<Vec<Row>, Report> {
        let start = Instant::now();
        let rows = query()?;
        let pause = start.elapsed().mul_f64(1.0 / self.effort - 1.0);
        wait::sleep(WaitEvent::Throttle, Duration::from_millis(pause.as_millis() as u64));
        Ok(rows)
    }

    /// Runs a query that reads all nodes at one instant, and retries it. Each statement has only one attempt at that
    /// snapshot, since the transaction has begun on other nodes; a slow commit would otherwise end the verification.
    pub fn query_cluster(&self, role: Role, statement: &str) -> Result<Vec<Row>, Report> {
        let mut attempts = SnapshotAttempts::default();
        // The first attempt is made without a pause.
        attempts.next_attempt();
        loop {
            let done = in_subtransaction(|| self.paced(|| query_here(role, statement, true)));
            match (done, attempts.next_attempt()) {
                (Err(report), Some(next))
                    if report.code == PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE =>
                {
                    wait::pause(WaitEvent::Snapshot, next.pause);
                }
                (done, _) => return done,
            }
        }
    }

    /// Sends [`Request::Settle`] to every node.
    pub fn settle(&self, table: TableId) -> Result<(), Report> {
        self.ids().try_for_each(|node| self.ask(node, &Request::Settle(table)).map(drop))
    }

    /// Has a node carry out a request.
    pub fn ask(&self, node: NodeId, request: &Request) -> Result<Vec<Row>, Report> {
        if node == self.this_node {
            return answer(request);
        }
        RemoteQuery::call("verify_on_node", &[&to_json(request)?]).ask(node)?.json()
    }
}

/// One value of a row, which is not NULL.
pub fn field<T: FromStr>(row: &Row, column: usize) -> Result<T, Report> {
    let value = row.get(column).and_then(|value| value.as_ref()?.parse().ok());
    value.ok_or_else(|| unreadable(format!("column {} of {row:?}", column + 1)))
}

fn unreadable(reason: impl ToString) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        "could not read a message about the verification of tables",
    )
    .detail(reason.to_string())
}

/// Requires a superuser: verification reads every row, regardless of privileges and policies, as the tables' owners.
pub fn check_caller() -> Result<(), Report> {
    if pg::session::is_superuser() {
        return Ok(());
    }
    let code = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
    Err(Report::new(code, "must be superuser to verify tables").detail(
        "Verification reads every row, regardless of privileges and row-level security policies.",
    ))
}

#[pg_extern(sql = false)]
fn verify_on_node(request: &str) -> String {
    check_caller().or_raise();
    let request = serde_json::from_str(request).map_err(unreadable).or_raise();
    to_json(&answer(&request).or_raise()).or_raise()
}

fn answer(request: &Request) -> Result<Vec<Row>, Report> {
    match request {
        Request::Query(role, statement) => return query_here(*role, statement, false),
        Request::Settle(table) => settle_here(rel_of(*table)?)?,
        Request::AwaitReceivedBy(node) => {
            if !replicas::lagging_replica_nodes(&[*node])?.is_empty() {
                return Err(replica_is_behind(*node));
            }
        }
        Request::AwaitAppliedFrom(source) => {
            if !replicas::wait_until_applied(*source, Instant::now() + VERIFICATION_APPLY_TIMEOUT)?
            {
                return Err(replica_is_behind(my_identity()?.node_id));
            }
        }
    }
    Ok(Vec::new())
}

fn rel_of(table: TableId) -> Result<Oid, Report> {
    registry()?.managed_rel(table).ok_or_else(|| no_such_table(table))
}

fn replica_is_behind(node: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("could not verify the replicas on node {node}, which do not catch up"),
    )
    .hint("Look at shardman.replicas, and try again when they are in sync.")
}

/// Takes the lock of a reader, which a move or a change of the table has to wait for.
pub fn lock(rel: Oid) {
    locks::lock_relation(rel, pg_sys::AccessShareLock);
}

fn settle_here(rel: Oid) -> Result<(), Report> {
    lock(rel);
    // The queries of verification are the extension's own, which do not wait for a table's log.
    if let Some((_, log)) = registry()?.logged_of(rel) {
        row_log::roll_forward_to(log, RowLogPosition(u64::MAX))?;
    }
    in_doubt::wait_for_prepared(&replicated::with_partitions(rel)?)
}

fn query_here(role: Role, statement: &str, is_one_instant: bool) -> Result<Vec<Row>, Report> {
    // The owner's functions may set something, too.
    guc::undoing_changes(|| {
        let fixed =
            environment::VALUES.iter().chain(environment::STATEMENTS).chain(environment::PLANNER);
        for (name, value) in fixed.chain([&environment::SEARCH_PATH]).chain(&SETTINGS) {
            set_setting(name, value)?;
        }
        // The query of a foreign key must not see half of a transaction. Others merely name a sharded
        // table, and a snapshot for them would hold up commits for nothing.
        set_setting(
            "shardman.global_statement_snapshot",
            if is_one_instant { "on" } else { "off" },
        )?;
        match role {
            Role::Caller => rows_here(statement),
            Role::OwnerOf(table) => {
                let owner = owner_of(rel_of(table)?);
                let _restricted = ActingAs::restricted(owner);
                let _without_policies = ActingAs::keeping_keys(owner);
                rows_here(statement)
            }
        }
    })
}
