//! Changing a node's address, and accepting a restored server in its place.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;

use cluster::NodeId;
use cluster::ddl_log::DdlPosition;
use cluster::metadata::{Metadata, MetadataCommand, NodeRecord, NodeState};
use pg::Report;
use pgrx::prelude::*;
use raft::Request;

use super::credential_change::send_current_credential;
use crate::catalog::{Member, registry};
use crate::node::address::Address;
use crate::node::log_client::{self, propose};
use crate::node::member_list;
use crate::rpc::autonomous::AutonomousConnection;
use crate::timeouts::{ACCEPT_NODE_TIMEOUT, ADDRESS_CHANGE_CHECK_TIMEOUT};

/// Records a node's new address. Its server may run there already, or be started there later.
pub fn set_address(node: NodeId, connstr: &str) -> Result<(), Report> {
    let (mut address, known) = (Address::parse(connstr)?, registry()?);
    if address.tls.revocations.is_some() {
        return Err(Report::not_supported("the address of a node cannot have sslcrl").hint(
            "Put the revocation lists into shardman/root.crl in each node's data directory.",
        ));
    }
    let member = known.member(node);
    if let Some(member) = member {
        address = address.encrypted_like(&member.connstr)?;
    }
    let connstr = address.for_the_log()?;
    if let Some(member) = member {
        check_server_at(member, &connstr)?;
    }
    propose(MetadataCommand::SetAddress { node, connstr: connstr.clone() })?;
    member_list::wait_for_catalogs(
        || Ok(registry()?.member(node).is_none_or(|member| member.connstr == connstr)),
        "the new address to be known here",
    )
}

/// Accepts the restored server at a node's address as that node, whatever it lacks, and waits until it serves.
/// Partitions with a replica in sync fail over first.
pub fn accept_copy(node: NodeId) -> Result<(), Report> {
    // A restored server may have an outdated credential.
    let mut server = registry()?.member(node).map(|it| connect(it, &it.connstr)).transpose()?;
    if server.as_mut().map(AutonomousConnection::is_recognised).transpose()? != Some(true) {
        server.map_or(Ok(()), |server| check_can_catch_up(server, node))?;
        await_promotion_of_replicas(node)?;
        log_client::ask(&Request::AcceptCopy { node })?;
    }
    // Until this node has applied the acceptance, it may take the lost server for active.
    log_client::ask(&Request::Confirm)?;
    let is_active = |node: &NodeRecord| node.state == NodeState::Active;
    let serves = |it: &Metadata| !it.has_end_of(node) && it.node(node).is_some_and(is_active);
    if log_client::wait_for(ACCEPT_NODE_TIMEOUT, serves)? {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("node {node} was accepted and does not serve yet"),
    )
    .hint("shardman.nodes shows its state; shardman.ddl_failure and the log of its server show what it waits for."))
}

/// Refuses a server that could never serve. Accepting it would only fence the node's own data directory.
fn check_can_catch_up(mut server: AutonomousConnection, node: NodeId) -> Result<(), Report> {
    let sql =
        "SELECT applied_index FROM shardman.log_position WHERE queue OPERATOR(pg_catalog.=) 'ddl'";
    let position = DdlPosition(server.ask(sql)?.one()?);
    if log_client::confirmed_metadata()?.ddl().has_all_after(position) {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("the server at the address of node {node} is too old to take its place"),
    )
    .detail("It lacks schema changes that the node had applied, and that the metadata log has discarded since.")
    .hint("Recover it with all of the node's WAL. Otherwise remove the node with shardman.rm_node(force => true), which promotes its replicas first."))
}

fn await_promotion_of_replicas(node: NodeId) -> Result<(), Report> {
    if log_client::confirmed_metadata()?.promotes_before_restore(node) {
        notice!("waiting until the replicas of node {node} are promoted");
    }
    if log_client::wait_for(ACCEPT_NODE_TIMEOUT, |it| !it.promotes_before_restore(node))? {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("the replicas of node {node} have not been promoted yet"),
    )
    .detail("They are in sync, and may have commits that the restored server lacks.")
    .hint("The failover begins when the node is marked down, which needs shardman.node_timeout above zero. shardman.cmd_log shows what it waits for. If you cancel that job, the server can be accepted, and those commits are lost."))
}

/// Refuses an address where something else answers than a server of that node, and options that its running server does not meet.
fn check_server_at(member: &Member, connstr: &str) -> Result<(), Report> {
    match connect(member, connstr) {
        Err(report) if is_unreachable(&report) => {
            let (old, new) = (Address::parse(&member.connstr)?, Address::parse(connstr)?);
            if is_same_socket(&old, &new) && connect(member, &member.connstr).is_ok() {
                return Err(report.hint(
                    "The node answers with its present options, and would be cut off. Set its server up for the new ones first.",
                ));
            }
            notice!("nobody answers at {connstr} yet: {}", report.detail.unwrap_or(report.message));
            Ok(())
        }
        checked => checked.map(drop),
    }
}

/// Whether two addresses name one socket. A host name that cannot be resolved equals only itself.
fn is_same_socket(a: &Address, b: &Address) -> bool {
    let sockets = |it: &Address| {
        (it.host.as_str(), it.port).to_socket_addrs().into_iter().flatten().collect::<BTreeSet<_>>()
    };
    a.port == b.port && (a.host == b.host || !sockets(a).is_disjoint(&sockets(b)))
}

/// Connects to the member's server at `connstr`, and sends it the cluster's current credential.
fn connect(member: &Member, connstr: &str) -> Result<AutonomousConnection, Report> {
    let mut session =
        AutonomousConnection::to_server(connstr, &member.name, ADDRESS_CHANGE_CHECK_TIMEOUT)?;
    session.check_member(member)?;
    send_current_credential(&mut session)?;
    Ok(session)
}

fn is_unreachable(report: &Report) -> bool {
    matches!(
        report.code,
        PgSqlErrorCode::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION
            | PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE
            | PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW
    )
}
