//! Switchover and failover to a node's standby at an administrator's request.

use cluster::metadata::{Metadata, MetadataCommand, NodeRecord, NodeState, Standby};
use cluster::{NodeId, has_majority_without};
use pg::Report;
use pg::wait::{WaitEvent, wait_until};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::in_sync::end_clients;
use super::sql::all;
use crate::catalog::{Member, registry};
use crate::jobs::errors::unknown_node;
use crate::node::identity::my_identity;
use crate::node::log_client::{self, propose_visibly, unexpected_answer};
use crate::node::{member_list, serving};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::{
    STANDBY_COMMAND_TIMEOUT, SWITCHOVER_FENCE_DURATION, SWITCHOVER_PROMOTION_TIMEOUT,
    SWITCHOVER_WAL_POLL_INTERVAL, SWITCHOVER_WAL_TIMEOUT,
};

/// Fences the node's server and waits until its standby is promoted.
pub fn switch_over(node: NodeId) -> Result<(), Report> {
    let (member, standby) = node_and_standby(node)?;
    let mut server = AutonomousConnection::to_member(&member, STANDBY_COMMAND_TIMEOUT).map_err(|report| {
        report.replace_hint(
            "If the server is lost, its standby takes the node's place by itself; shardman.fail_over() waits for that.",
        )
    })?;
    hand_over(&member, &standby, &mut server)?;
    wait_until_replaced(&member, &standby)
}

/// Has a node's standby promoted. If the primary cannot be fenced, this waits until the node is marked down.
pub fn fail_over(node: NodeId) -> Result<(), Report> {
    let (member, standby) = node_and_standby(node)?;
    let server = AutonomousConnection::to_member(&member, STANDBY_COMMAND_TIMEOUT);
    let handed_over = server.and_then(|mut server| hand_over(&member, &standby, &mut server));
    let Err(report) = handed_over else { return wait_until_replaced(&member, &standby) };
    notice!("waiting until node {node} is marked down: {}", report.message);
    wait_until_served(node, &standby)
}

fn node_and_standby(node: NodeId) -> Result<(Member, Standby), Report> {
    let member = registry()?.member(node).cloned().ok_or_else(|| unknown_node(node))?;
    let refuse = |message: String, hint: &str| {
        let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        Report::new(code, message).hint(hint)
    };
    if my_identity()?.node_id == node {
        return Err(refuse(
            format!("node {node} cannot be replaced from one of its own sessions"),
            "Call the function on another node.",
        ));
    }
    let standby = all()?.into_iter().find(|(of, ..)| *of == node).map(|(.., standby)| standby);
    let standby = standby.ok_or_else(|| {
        refuse(format!("node {node} has no standby"), "Register one with shardman.add_standby().")
    })?;
    if !standby.is_in_sync {
        return Err(refuse(
            format!("the standby of node {node} is not in sync"),
            "shardman.standbys shows when it is. If the node is lost and its last commits may be given up, promote the standby yourself, then call shardman.set_node_address() and shardman.accept_node().",
        ));
    }
    Ok((member, standby))
}

/// Fences the primary, and marks the node down once the standby has all its WAL.
fn hand_over(
    member: &Member,
    standby: &Standby,
    server: &mut AutonomousConnection,
) -> Result<(), Report> {
    check_majority_without(member.id)?;
    // A standby that does not answer is noticed before any client is disconnected.
    let successor =
        AutonomousConnection::to_server(&standby.connstr, "the standby", STANDBY_COMMAND_TIMEOUT)?;
    move_leadership_from(member.id)?;
    let handed_over = server
        .call("step_down", &[&true])
        .and_then(|written| wait_until_received(successor, written.one()?))
        .and_then(|()| propose_visibly(MetadataCommand::MarkDown { node: member.id }));
    handed_over.inspect_err(|_| lift_fence(member))
}

/// Has a primary serve again whose switchover has failed.
fn lift_fence(member: &Member) {
    // The first session is given up if its commit has waited too long for the standby. The fence also expires.
    let again = AutonomousConnection::to_member(member, STANDBY_COMMAND_TIMEOUT);
    if let Err(report) = again.and_then(|mut it| it.call("step_down", &[&false])) {
        warning!("node {} does not serve for a minute: {}", member.id, report.message);
    }
}

/// Fails unless a majority of the voters remains without `node`: the log must admit the standby, which has no vote yet.
fn check_majority_without(node: NodeId) -> Result<(), Report> {
    let Response::Status(status) = log_client::ask(&Request::LeaderStatus)? else {
        return Err(unexpected_answer());
    };
    let registry = registry()?;
    let is_up = |id| {
        // A witness is never marked down.
        let answers =
            |member| AutonomousConnection::to_member(member, STANDBY_COMMAND_TIMEOUT).is_ok();
        registry
            .member(id)
            .is_some_and(|member| member.is_active || (member.is_witness && answers(member)))
    };
    if has_majority_without(node, &status.voters, is_up) {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("the cluster cannot do without node {node}"),
    )
    .detail("No majority of the nodes that vote on its metadata would be left.")
    .hint("Add a witness with shardman.add_witness(), or wait until all are up."))
}

/// Moves the leadership of the metadata log away from `node`, so that the switchover need not wait for an election.
fn move_leadership_from(node: NodeId) -> Result<(), Report> {
    let Response::Status(status) = log_client::ask(&Request::LeaderStatus)? else {
        return Err(unexpected_answer());
    };
    if status.node_id == Some(node) {
        log_client::ask(&Request::TransferLeadership { to: None })?;
    }
    Ok(())
}

fn wait_until_received(mut session: AutonomousConnection, written: i64) -> Result<(), Report> {
    let has_all = "SELECT pg_catalog.pg_last_wal_receive_lsn() OPERATOR(pg_catalog.>=)
                ('0/0'::pg_catalog.pg_lsn OPERATOR(pg_catalog.+) $1::pg_catalog.numeric)";
    let check =
        || Ok(session.ask(RemoteQuery::new(has_all, &[&written]))?.optional()? == Some(true));
    let (timeout, interval) = (SWITCHOVER_WAL_TIMEOUT, SWITCHOVER_WAL_POLL_INTERVAL);
    if wait_until(WaitEvent::ReplicaApply, timeout, interval, check)? {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "the standby does not receive what the node has written last",
    )
    .hint("Check the standby's lag in shardman.gv_stat_replication, and try again when it has caught up."))
}

/// Waits for the standby of a node that [`hand_over`] has marked down. One that falls out of sync first cannot be promoted
/// any more, so the primary has to return.
fn wait_until_replaced(member: &Member, standby: &Standby) -> Result<(), Report> {
    let node = member.id;
    let is_active = |it: &Metadata| it.node(node).is_some_and(|it| it.state == NodeState::Active);
    let is_out_of_sync = |it: &Metadata| it.standby_of(node).is_some_and(|it| !it.is_in_sync);
    if !log_client::wait_for(SWITCHOVER_PROMOTION_TIMEOUT, |it| {
        is_active(it) || is_out_of_sync(it)
    })? {
        return Err(not_served(node));
    }
    if log_client::local_metadata()?.node(node).is_some_and(|it| it.connstr == standby.connstr) {
        return wait_until_served(node, standby);
    }
    lift_fence(member);
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("the standby of node {node} has not taken its place"),
    )
    .detail("It has fallen out of sync. The node returns with its former server.")
    .hint("Look at the log of the standby, and try again when shardman.standbys shows it in sync."))
}

fn wait_until_served(node: NodeId, standby: &Standby) -> Result<(), Report> {
    let serves = |record: &NodeRecord| {
        record.state == NodeState::Active && record.connstr == standby.connstr
    };
    if log_client::wait_for(SWITCHOVER_PROMOTION_TIMEOUT, |it| it.node(node).is_some_and(serves))? {
        return member_list::wait_until_active(node);
    }
    Err(not_served(node))
}

fn not_served(node: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("the standby of node {node} does not serve yet"),
    )
    .hint(
        "shardman.nodes shows how the node stands; the log of the standby shows what it waits for.",
    )
}

/// Fences this server and ends its clients' sessions, or lifts the fence. Returns the end of its flushed WAL.
#[allow(unsafe_code)]
pub fn step_down(steps_down: bool) -> Result<u64, Report> {
    if steps_down {
        serving::fence_clients(SWITCHOVER_FENCE_DURATION);
        end_clients(false);
    } else {
        serving::unfence_clients();
    }
    // SAFETY: the name is a C string within PostgreSQL's limit, and `written` is the end of an inserted record. That
    // record follows all others, and what is flushed is sent.
    unsafe {
        let written =
            pg_sys::XLogRestorePoint(c"shardman: the node lets go of its clients".as_ptr());
        pg_sys::XLogFlush(written);
        Ok(written)
    }
}
