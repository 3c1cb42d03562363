//! A node that is reached elsewhere from now on.

use std::time::{Duration, Instant};

use cluster::metadata::{MetadataCommand, NodeRecord, NodeState};
use cluster::{LogIndex, NodeId};
use pg::Report;
use pgrx::prelude::*;
use raft::Request;

use super::credential_change::bring_up_to_date;
use crate::catalog::{Member, registry};
use crate::node::address::Address;
use crate::node::log_client::{self, propose};
use crate::node::member_list;
use crate::rpc::autonomous::AutonomousConnection;

/// For logging in at the new address, and for the answer.
const BOUND: Duration = Duration::from_secs(3);
/// For an accepted copy: the node has to be marked down, receive the log and catch up.
const RETURNS_WITHIN: Duration = Duration::from_secs(60);
/// For each look at the log.
const LOOK: Duration = Duration::from_secs(1);

/// Tells the cluster where a node is reached. Its server may be there already, or be
/// started there later.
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
        check_who_answers(member, &connstr)?;
    }
    propose(MetadataCommand::SetAddress { node, connstr: connstr.clone() })?;
    member_list::wait_until(
        || Ok(registry()?.member(node).is_none_or(|member| member.connstr == connstr)),
        "the new address to be known here",
    )
}

/// Gives a node's place to the server with a copy of its data directory that answers at its
/// address, whatever the copy lacks, and waits until it serves.
pub fn accept_copy(node: NodeId) -> Result<(), Report> {
    // What was restored from a backup may not know how to log in to the others.
    let has_its_place = match registry()?.member(node) {
        Some(member) => meet(member, &member.connstr)?.is_recognised()?,
        None => false,
    };
    if !has_its_place {
        log_client::ask(&Request::AcceptCopy { node })?;
    }
    let (begun, mut seen) = (Instant::now(), LogIndex(0));
    while begun.elapsed() < RETURNS_WITHIN {
        let (index, metadata) = log_client::ask_log(seen, LOOK)?;
        let is_active = |node: &NodeRecord| node.state == NodeState::Active;
        if !metadata.has_end_of(node) && metadata.node(node).is_some_and(is_active) {
            return Ok(());
        }
        seen = index;
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("node {node} was accepted and does not serve yet"),
    )
    .hint("shardman.nodes shows its state; shardman.ddl_failure and the log of its server show what it waits for."))
}

/// Refuses an address where something else answers than a server of that node, and options that its running server does not meet.
fn check_who_answers(member: &Member, connstr: &str) -> Result<(), Report> {
    match meet(member, connstr) {
        Err(report) if is_silence(&report) => {
            let (old, new) = (Address::parse(&member.connstr)?, Address::parse(connstr)?);
            if (old.host, old.port) == (new.host, new.port) && meet(member, &member.connstr).is_ok()
            {
                return Err(report.hint(
                    "The node answers with its present options, and would be cut off. Set its server up for the new ones first.",
                ));
            }
            notice!("nobody answers at {connstr} yet");
            Ok(())
        }
        checked => checked.map(drop),
    }
}

/// Gives the member's server at this address the cluster's present credential.
fn meet(member: &Member, connstr: &str) -> Result<AutonomousConnection, Report> {
    let mut session = AutonomousConnection::open_session_within(connstr, &member.name, BOUND)?;
    session.check_member(member)?;
    bring_up_to_date(&mut session)?;
    Ok(session)
}

fn is_silence(report: &Report) -> bool {
    matches!(
        report.code,
        PgSqlErrorCode::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION
            | PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE
            | PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW
    )
}
