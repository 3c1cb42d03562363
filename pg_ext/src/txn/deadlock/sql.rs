//! The SQL-callable functions of locks and deadlocks.

use std::time::Duration;

use cluster::NodeId;
use cluster::deadlock::{Coordinator, Holder, WaitGraph};
use pg::{OrRaise, Report, clock, compat};
use pgrx::prelude::*;
use serde_json::Value;

use super::victim;
use crate::catalog::registry;
use crate::node::backend_slot::{self, backends_with_slots};
use crate::rpc::node_session::wait_in_recv;
use crate::rpc::observers::Observers;
use crate::timeouts::{ACTIVITY_REPORT_TIMEOUT, HEALTH_REPORT_TIMEOUT};

/// Records the coordinator for which this session works. Only the other end of a node session may call it.
#[pg_extern(sql = false)]
fn serve(node_id: i32, pid: i32, started: i64) {
    check_is_member(NodeId(node_id.unsigned_abs())).or_raise();
    backend_slot::serve(Coordinator { node: NodeId(node_id.unsigned_abs()), pid, started });
    wait_in_recv();
}

/// Records the new coordinator when another backend of `node` has taken over this session.
pub fn set_coordinator(node: &str, backend: &[String]) -> Result<(), Report> {
    let read = |[pid, started]: &[String; 2]| {
        Some(Coordinator {
            node: NodeId(node.parse().ok()?),
            pid: pid.parse().ok()?,
            started: started.parse().ok()?,
        })
    };
    let coordinator = backend.try_into().ok().and_then(read).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            "could not read which backend of another node a session works for",
        )
    })?;
    check_is_member(coordinator.node)?;
    backend_slot::serve(coordinator);
    Ok(())
}

/// A server that was removed from the cluster may still have its credential.
fn check_is_member(node: NodeId) -> Result<(), Report> {
    let registry = registry()?;
    // Before the first list of members has come nobody is refused.
    if registry.members().is_empty() || registry.member(node).is_some() {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_SQLSERVER_REJECTED_ESTABLISHMENT_OF_SQLCONNECTION,
        format!("node {node} was removed from the cluster"),
    )
    .hint("The rows of its partitions are still in schema shardman_data of that server."))
}

/// For each backend in a transaction, the nodes that it has used and the coordinator for which it works.
#[allow(unsafe_code)]
#[pg_extern(sql = false)]
#[allow(clippy::type_complexity)]
fn backend_places() -> TableIterator<
    'static,
    (
        name!(pid, i32),
        name!(coordinates, Vec<i32>),
        name!(node_id, Option<i32>),
        name!(coordinator, Option<i32>),
        name!(started, Option<i64>),
    ),
> {
    let mut rows = Vec::new();
    for (pid, process, slot) in backends_with_slots() {
        // SAFETY: a PGPROC is never freed, and a stale value is harmless.
        let transaction = unsafe { compat::transaction_of(process) };
        if pid == 0 || transaction == 0 {
            continue;
        }
        let nodes = slot.coordinates(transaction).into_iter().map(|node| node as i32);
        let serves = slot.serves(pid);
        rows.push((
            pid,
            nodes.collect(),
            serves.map(|c| c.node.0 as i32),
            serves.map(|c| c.pid),
            serves.map(|c| c.started),
        ));
    }
    TableIterator::new(rows)
}

/// Backends that wait for the DDL lock, and since when; 0 for the one that has it.
#[pg_extern(sql = false)]
fn schema_waits() -> TableIterator<'static, (name!(pid, i32), name!(since, i64))> {
    let waits =
        backends_with_slots().filter_map(|(pid, _, slot)| Some((pid, slot.schema_since()?)));
    TableIterator::new(waits.collect::<Vec<_>>())
}

/// Ends a wait for a lock with a deadlock's error.
#[pg_extern(sql = false)]
fn end_wait(pid: i32, since: i64, detail: &str) -> bool {
    victim::end_wait(pid, since, detail)
}

/// What each node answers to a question about it; nodes that cannot be reached
/// are left out with a WARNING. The questions are fixed: everyone may ask some, members of
/// `pg_monitor` all.
#[allow(unsafe_code)]
#[pg_extern(sql = false)]
fn on_all_nodes(
    question: &str,
) -> TableIterator<'static, (name!(node_id, i32), name!(answer, pgrx::JsonB))> {
    let Some(Question { query, is_public, timeout }) = Question::named(question) else {
        let code = PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE;
        Report::new(code, format!("unrecognized question \"{question}\""))
            .hint("This function is internal. Use the views of schema shardman.")
            .raise()
    };
    // The function runs with its owner's privileges: the caller is the outer user.
    // SAFETY: the functions take no pointers, and a transaction is running.
    let is_monitor = unsafe {
        pg_sys::has_privs_of_role(pg_sys::GetOuterUserId(), pg_sys::ROLE_PG_MONITOR.into())
    };
    if !is_public && !is_monitor {
        let code = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
        Report::new(code, "permission denied to ask all nodes for their health and statistics")
            .detail("Only members of the role pg_monitor may.")
            .raise()
    }
    let all = Observers::default().ask::<Value>(&query, timeout).or_raise();
    all.errors.iter().for_each(|error| warning!("{error}"));
    let answers =
        all.answers.into_iter().map(|(node, answer)| (node.0 as i32, pgrx::JsonB(answer)));
    TableIterator::new(answers)
}

/// PostgreSQL's views that are shown of all nodes.
const VIEWS: [&str; 16] = [
    "pg_locks",
    "pg_prepared_xacts",
    "pg_replication_slots",
    "pg_stat_activity",
    "pg_stat_archiver",
    "pg_stat_database",
    "pg_stat_progress_analyze",
    "pg_stat_progress_basebackup",
    "pg_stat_progress_cluster",
    "pg_stat_progress_copy",
    "pg_stat_progress_create_index",
    "pg_stat_progress_vacuum",
    "pg_stat_replication",
    "pg_stat_statements",
    "pg_stat_user_indexes",
    "pg_stat_user_tables",
];

/// What [`on_all_nodes`] asks each node.
struct Question {
    query: String,
    /// Whether every user may ask it, or members of `pg_monitor` only.
    is_public: bool,
    timeout: Duration,
}

impl Question {
    fn named(name: &str) -> Option<Question> {
        let view = format!("local_rows('{name}')");
        let (call, is_public, timeout) = match name {
            "counters" => ("local_transaction_counters()", true, ACTIVITY_REPORT_TIMEOUT),
            "transactions" => ("local_transactions()", true, ACTIVITY_REPORT_TIMEOUT),
            "moves" => ("local_moves()", true, ACTIVITY_REPORT_TIMEOUT),
            "replicas" => ("local_replicas()", true, ACTIVITY_REPORT_TIMEOUT),
            "leftovers" => ("local_leftovers()", true, HEALTH_REPORT_TIMEOUT),
            "health" => ("local_health()", false, HEALTH_REPORT_TIMEOUT),
            "links" => ("local_links()", false, HEALTH_REPORT_TIMEOUT),
            "schema" => ("local_schema()", false, HEALTH_REPORT_TIMEOUT),
            "server" => ("local_server()", false, HEALTH_REPORT_TIMEOUT),
            "parts" => ("local_parts()", false, HEALTH_REPORT_TIMEOUT),
            _ if VIEWS.contains(&name) => (view.as_str(), false, HEALTH_REPORT_TIMEOUT),
            _ => return None,
        };
        let query = format!("SELECT shardman.{call}::pg_catalog.text");
        Some(Question { query, is_public, timeout })
    }
}

/// The edges of the wait graph of all nodes.
#[pg_extern(sql = false)]
#[allow(clippy::type_complexity)]
fn all_lock_waits() -> TableIterator<
    'static,
    (
        name!(waiter, String),
        name!(waiter_node, i32),
        name!(waiter_pid, i32),
        name!(blocker, String),
        name!(blocker_node, i32),
        name!(blocker_pid, i32),
        name!(node, i32),
        name!(pid, i32),
        name!(holder, String),
        name!(mode, String),
        name!(object, String),
        name!(relation, Option<String>),
        name!(since, Option<TimestampWithTimeZone>),
    ),
> {
    let round = Observers::default().collect_waits().or_raise();
    round.errors.iter().for_each(|error| warning!("{error}"));
    let graph = WaitGraph::join(&round.reports);
    let rows: Vec<_> = graph
        .edges()
        .iter()
        .map(|edge| {
            let holder = match &edge.holder {
                Holder::Process(pid, _) | Holder::Token(pid, _) => format!("process {pid}"),
                Holder::Prepared(gid) => format!("prepared transaction {gid}"),
            };
            let since = TimestampWithTimeZone::try_from(edge.since - clock::EPOCH).ok();
            (
                edge.waiter.to_string(),
                edge.waiter.node.0 as i32,
                edge.waiter.pid,
                edge.blocker.to_string(),
                edge.blocker.node.0 as i32,
                edge.blocker.pid,
                edge.at.0 as i32,
                edge.pid,
                holder,
                edge.mode.clone(),
                edge.object.clone(),
                edge.relation.clone(),
                since,
            )
        })
        .collect();
    TableIterator::new(rows)
}
