//! The SQL-callable functions of membership.

use cluster::{Credential, NodeId};
use pg::functions::elements;
use pg::json::to_json;
use pg::session::not_in_a_block;
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use raft::{RaftState, RaftStatus, Request, Response};

use super::{address_change, create, credential_change, join, leave, restore};
use crate::catalog::queries;
use crate::node::identity::{my_identity, my_identity_if_any};
use crate::node::log_client::unexpected_answer;
use crate::node::secrets::hide_statement;
use crate::node::session_kind::is_node_session;
use crate::node::{credential, description, log_client};
use crate::operations::moves;

#[pg_extern(sql = false)]
fn create_cluster(connstr: &str) -> i32 {
    hide_statement();
    not_in_a_block("shardman.create_cluster()").or_raise();
    number(create::create_cluster(connstr).or_raise())
}

#[pg_extern(sql = false)]
fn add_node(connstr: &str, rebalance: bool) -> i32 {
    hide_statement();
    not_in_a_block("shardman.add_node()").or_raise();
    let id = number(join::add_node(connstr).or_raise());
    if rebalance {
        let job = moves::rebalance_all().or_raise();
        notice!("job {job} moves partitions to node {id}");
    }
    id
}

#[pg_extern(sql = false)]
fn add_witness(connstr: &str) -> i32 {
    hide_statement();
    not_in_a_block("shardman.add_witness()").or_raise();
    number(join::add_witness(connstr).or_raise())
}

#[pg_extern(sql = false)]
fn join_cluster(member_connstr: &str, own_connstr: &str) -> i32 {
    hide_statement();
    not_in_a_block("shardman.join_cluster()").or_raise();
    number(join::join_cluster(member_connstr, own_connstr).or_raise())
}

#[pg_extern(sql = false)]
fn set_node_address(node: i32, connstr: &str) {
    hide_statement();
    not_in_a_block("shardman.set_node_address()").or_raise();
    address_change::set_address(NodeId::from_argument(node), connstr).or_raise()
}

#[pg_extern(sql = false)]
fn accept_node(node: i32) {
    not_in_a_block("shardman.accept_node()").or_raise();
    address_change::accept_copy(NodeId::from_argument(node)).or_raise()
}

#[pg_extern(sql = false)]
fn restore_cluster(connstrs: Option<Vec<Option<String>>>, lost: Option<Vec<Option<i32>>>) {
    hide_statement();
    not_in_a_block("shardman.restore_cluster()").or_raise();
    let lost: Vec<_> = elements(lost.unwrap_or_default())
        .or_raise()
        .into_iter()
        .map(NodeId::from_argument)
        .collect();
    restore::restore_cluster(connstrs.map(|it| elements(it).or_raise()), &lost).or_raise()
}

#[pg_extern(sql = false)]
fn survivor() -> String {
    to_json(&restore::survivor().or_raise()).or_raise()
}

#[pg_extern(sql = false)]
fn join_restored(identity: &str) {
    restore::join_restored(identity).or_raise()
}

#[pg_extern(sql = false)]
fn adopt(identity: &str) {
    join::adopt(identity).or_raise()
}

#[pg_extern(sql = false)]
fn change_credential() {
    not_in_a_block("shardman.change_credential()").or_raise();
    credential_change::change().or_raise()
}

#[pg_extern(sql = false)]
fn take_credential(secret: &str, is_asked_for: bool) {
    credential::take(Credential(secret.to_owned()), is_asked_for).or_raise()
}

#[pg_extern(sql = false)]
fn keep_secret() {
    credential::keep_secret()
}

#[pg_extern(sql = false)]
fn my_id() -> Option<i32> {
    my_identity_if_any().or_raise().map(|identity| number(identity.node_id))
}

/// The versions of this server's library, of its catalogue, and of the features that the cluster can use. The last is
/// NULL outside of a cluster and on a standby.
#[pg_extern(sql = false)]
fn version_info() -> TableIterator<
    'static,
    (name!(library, String), name!(catalog, Option<String>), name!(cluster, Option<String>)),
> {
    // Not by `Spi`, which assigns a transaction id: nodes ask their standbys, too.
    let sql = "SELECT extversion FROM pg_extension WHERE extname = 'shardman'";
    let catalog = queries::look_up_pinned::<String>(sql, &[]);
    let cluster = match log_client::try_ask(&Request::Metadata) {
        Ok(Ok(Response::Metadata { metadata, .. })) => Some(metadata.version().release().into()),
        _ => None,
    };
    let library = env!("CARGO_PKG_VERSION").to_owned();
    TableIterator::once((library, catalog.or_raise(), cluster))
}

#[pg_extern(sql = false)]
fn describe_server() -> String {
    let description = description::describe_this_server().or_raise();
    to_json(&description).or_raise()
}

#[pg_extern(sql = false)]
fn raft_status_json() -> String {
    match log_client::ask(&Request::Status).or_raise() {
        Response::Status(status) => as_json(status),
        _ => unexpected_answer().raise(),
    }
}

/// The leader's status as JSON; NULL if this node reaches no leader.
#[pg_extern(sql = false)]
fn leader_status_json() -> Option<String> {
    match log_client::try_ask(&Request::LeaderStatus).or_raise() {
        Ok(Response::Status(status)) => Some(as_json(status)),
        _ => None,
    }
}

fn as_json(status: RaftStatus) -> String {
    // The state is reported as the name of its variant.
    let state = serde_json::to_value(&status.state).unwrap_or_default();
    let state = match state.as_object().and_then(|object| object.keys().next()) {
        Some(word) => word.clone(),
        None => state.as_str().unwrap_or_default().to_owned(),
    };
    serde_json::json!({
        "node_id": status.node_id,
        "state": state,
        "reason": match &status.state {
            RaftState::Stopped(reason) | RaftState::Fenced(reason) => Some(reason),
            _ => None,
        },
        "term": status.term,
        "leader": status.leader,
        "last_log_index": status.last_log,
        "applied_index": status.applied,
        "voters": status.voters,
        "learners": status.learners,
        "matched": status.matched,
        "millis_since_quorum_ack": status.millis_since_quorum_ack,
    })
    .to_string()
}

/// Transfers the leadership of the metadata log to `node`, or else to the next voter that can lead.
#[pg_extern(sql = false)]
fn transfer_leadership(node: Option<i32>) -> Option<i32> {
    let to = node.map(NodeId::from_argument);
    match log_client::ask(&Request::TransferLeadership { to }).or_raise() {
        Response::Leader(leader) => Some(number(leader)),
        _ => None,
    }
}

/// Leaves a cluster that has removed this server, and drops its tables on request.
#[pg_extern(sql = false)]
fn leave_cluster(drop_tables: bool) {
    if !drop_tables || my_identity_if_any().or_raise().is_some() {
        leave::leave_cluster().or_raise();
    }
    if drop_tables {
        leave::drop_managed_tables().or_raise();
    }
}

#[pg_extern(sql = false)]
fn raft_rpc(frame: Vec<u8>) -> Vec<u8> {
    if !is_node_session() {
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for function raft_rpc",
        )
        .detail("Only nodes of the cluster may call it.")
        .raise()
    }
    match log_client::ask(&Request::Rpc(frame)).or_raise() {
        Response::Rpc(answer) => answer,
        _ => unexpected_answer().raise(),
    }
}

/// Raises unless this server is the node that the caller believes it to be.
/// Returns its id.
#[pg_extern(sql = false)]
fn check_member(cluster_id: &str, node_id: i32, system_identifier: i64) -> i32 {
    let identity = my_identity().or_raise();
    let is_the_one = identity.cluster_id.0 == cluster_id
        && number(identity.node_id) == node_id
        && identity.system_identifier.0 as i64 == system_identifier;
    if !is_the_one {
        Report::new(
            PgSqlErrorCode::ERRCODE_SQLSERVER_REJECTED_ESTABLISHMENT_OF_SQLCONNECTION,
            format!("this server is not node {node_id} of cluster {cluster_id}"),
        )
        .detail(format!("It is node {} of cluster {}.", identity.node_id, identity.cluster_id))
        .hint("Check the addresses in shardman.nodes.")
        .raise()
    }
    number(identity.node_id)
}

fn number(id: NodeId) -> i32 {
    id.0 as i32
}
