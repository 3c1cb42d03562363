//! The SQL-callable functions of standbys.

use cluster::NodeId;
use cluster::metadata::{MetadataCommand, NodeState, Outcome, Standby, StandbyCommand};
use cluster::standby_sync::is_ours;
use cluster::txn::Incarnation;
use pg::session::{is_standby, not_in_a_block};
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::promotion::incarnation_file_error;
use super::{receiver, switchover};
use crate::catalog::{Member, registry};
use crate::jobs::errors::unknown_node;
use crate::node::address::Address;
use crate::node::incarnation;
use crate::node::log_client::{self, propose_visibly, unexpected_answer};
use crate::rpc::autonomous::AutonomousConnection;
use crate::timeouts::STANDBY_COMMAND_TIMEOUT;

#[pg_extern(sql = false)]
fn add_standby(node: i32, connstr: &str) {
    not_in_a_block("shardman.add_standby()").or_raise();
    add(NodeId::from_argument(node), connstr).or_raise();
}

#[pg_extern(sql = false)]
fn rm_standby(node: i32) {
    let (node, command) = (NodeId::from_argument(node), StandbyCommand::Remove);
    propose_visibly(MetadataCommand::Standby { node, command }).or_raise();
}

#[pg_extern(sql = false)]
fn switch_over(node: i32) {
    not_in_a_block("shardman.switch_over()").or_raise();
    switchover::switch_over(NodeId::from_argument(node)).or_raise();
}

#[pg_extern(sql = false)]
fn fail_over(node: i32) {
    not_in_a_block("shardman.fail_over()").or_raise();
    switchover::fail_over(NodeId::from_argument(node)).or_raise();
}

#[pg_extern(sql = false)]
fn list_standbys() -> TableIterator<
    'static,
    (name!(node_id, i32), name!(name, String), name!(connstr, String), name!(in_sync, bool)),
> {
    let standbys = all().or_raise().into_iter();
    TableIterator::new(
        standbys.map(|(node, _, it)| (node.0 as i32, it.name, it.connstr, it.is_in_sync)),
    )
}

/// The name under which this standby receives WAL.
#[pg_extern(sql = false)]
fn receiver_name() -> String {
    if !is_standby() {
        Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the server is not a standby",
        )
        .hint("Make one with \"shardmanctl standby add\", or with pg_basebackup --write-recovery-conf.")
        .raise()
    }
    receiver::name().or_raise()
}

/// Whether the node is down and this standby has all that it has acknowledged, as far as
/// this node knows.
#[pg_extern(sql = false)]
fn may_take_place(node: i32, name: &str) -> bool {
    all().or_raise().iter().any(|(of, state, standby)| {
        *of == NodeId::from_argument(node)
            && *state == NodeState::Down
            && standby.is_in_sync
            && standby.name == name
    })
}

/// Proposes that the calling standby replaces the node's server, as `incarnation`. Returns false if the log refuses.
#[pg_extern(sql = false)]
fn take_place(node: i32, name: &str, incarnation: i64) -> bool {
    if !is_asking(NodeId::from_argument(node), name, incarnation).or_raise() {
        log!("shardman: another server than the standby of node {node} asks for its place");
        return false;
    }
    let (incarnation, name) = (Incarnation(incarnation as u64), name.to_owned());
    let command = StandbyCommand::TakePlace { incarnation, name };
    let command = MetadataCommand::Standby { node: NodeId::from_argument(node), command };
    match log_client::ask(&Request::Propose(command)).or_raise() {
        Response::Proposed { outcome: Outcome::Refused(refusal), .. } => {
            log!("shardman: the standby of node {node} does not get its place: {refusal}");
            false
        }
        Response::Proposed { .. } => true,
        _ => unexpected_answer().raise(),
    }
}

/// Whether this server has drawn `incarnation` for its promotion.
#[pg_extern(sql = false)]
fn has_drawn(incarnation: i64) -> bool {
    let drawn = incarnation::drawn_incarnation().map_err(incarnation_file_error).or_raise();
    drawn == Some(Incarnation(incarnation as u64))
}

/// Fences this server or lifts the fence, and returns the end of its WAL.
#[pg_extern(sql = false)]
fn step_down(steps_down: bool) -> i64 {
    switchover::step_down(steps_down).or_raise() as i64
}

/// Whether the server at the standby's address has drawn `incarnation`, since another one may use the same name. True
/// if no such standby is registered, as after its promotion was granted.
fn is_asking(node: NodeId, name: &str, incarnation: i64) -> Result<bool, Report> {
    let standby = all()?.into_iter().find(|(of, _, standby)| *of == node && standby.name == name);
    let Some((.., standby)) = standby else { return Ok(true) };
    let mut session =
        AutonomousConnection::to_server(&standby.connstr, "the standby", STANDBY_COMMAND_TIMEOUT)?;
    session.call("has_drawn", &[&incarnation])?.one()
}

/// Registers a standby, if it is one of that node.
fn add(node: NodeId, connstr: &str) -> Result<(), Report> {
    let registry = registry()?;
    let member = registry.member(node).ok_or_else(|| unknown_node(node))?;
    let connstr = Address::parse(connstr)?.encrypted_like(&member.connstr)?.for_the_log()?;
    let mut standby =
        AutonomousConnection::to_server(&connstr, "the standby", STANDBY_COMMAND_TIMEOUT)?;
    standby.check_member(member)?;
    let name: String = standby.call("receiver_name", &[])?.one()?;
    if name.contains([',', '"']) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("the standby's name contains a comma or a quote: {name}"),
        )
        .hint("Change application_name in its primary_conninfo, and restart it."));
    }
    check_names(member)?;
    let command = StandbyCommand::Add { connstr, name };
    propose_visibly(MetadataCommand::Standby { node, command })
}

/// Refuses a node on which a user or another tool has set `synchronous_standby_names`.
fn check_names(member: &Member) -> Result<(), Report> {
    let mut session = AutonomousConnection::to_member(member, STANDBY_COMMAND_TIMEOUT)?;
    let names: String =
        session.ask("SELECT pg_catalog.current_setting('synchronous_standby_names')")?.one()?;
    if names.is_empty() || is_ours(&names) {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("synchronous_standby_names is set on node {}", member.id),
    )
    .detail("With a standby of its own, shardman decides which one commits wait for.")
    .hint("If another tool promotes this node's standbys, leave it to that. Otherwise reset the setting there, and call the function again."))
}

/// The nodes that have a standby, each with its state and that standby.
pub fn all() -> Result<Vec<(NodeId, NodeState, Standby)>, Report> {
    match log_client::ask(&Request::Standbys)? {
        Response::Standbys(standbys) => Ok(standbys),
        _ => Err(unexpected_answer()),
    }
}
