//! The first node of a cluster.

use std::net::UdpSocket;

use cluster::metadata::{NodeRecord, NodeState};
use cluster::{ClusterId, Credential, Identity, NodeId};
use pg::{Report, warn};
use pgrx::prelude::*;
use raft::Request;

use crate::node::address::Address;
use crate::node::description::describe_this_server;
use crate::node::identity::{my_identity_if_any, system_identifier};
use crate::node::role::{random_hex, set_credential};
use crate::node::{log_client, member_list, serving};
use crate::rpc::autonomous::AutonomousConnection;
use crate::timeouts::CLUSTER_ADDRESS_CHECK_TIMEOUT;

/// The hint for a database whose encoding is not UTF8.
pub const UNICODE_NEEDED: &str =
    "Make the database with ENCODING 'UTF8', and name it in shardman.database.";

/// Makes this server the only node of a new cluster, reached by others under
/// `connstr`. Returns its id.
pub fn create_cluster(connstr: &str) -> Result<NodeId, Report> {
    let address = Address::parse(connstr)?;
    if let Some(identity) = my_identity_if_any()? {
        return Err(already_member(&identity));
    }
    let server = describe_this_server()?;
    server.check_encoding().map_err(|why| {
        let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        Report::new(code, why.to_string())
            .detail("Statements travel between nodes as UTF-8.")
            .hint(UNICODE_NEEDED)
    })?;
    if server.max_prepared_transactions == 0 {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "max_prepared_transactions is 0",
        )
        .detail("Commits over several nodes need prepared transactions.")
        .hint("Set max_prepared_transactions to max_connections or more and restart the server."));
    }
    check_leads_here(&address)?;
    let identity = Identity {
        cluster_id: ClusterId(random_hex::<16>()?),
        node_id: NodeId(1),
        system_identifier: system_identifier(),
        credential: Credential(random_hex::<32>()?),
    };
    let first = NodeRecord {
        id: identity.node_id,
        name: format!("node{}", identity.node_id),
        connstr: address.without_user(),
        system_identifier: identity.system_identifier,
        state: NodeState::Active,
    };
    set_credential(&identity.credential)?;
    // Last, as it does not roll back.
    let id = identity.node_id;
    log_client::ask(&Request::Found { identity, first })?;
    serving::begin_to_serve();
    member_list::wait_until_listed(id)?;
    Ok(id)
}

/// Refuses the address of another server. Where no login is possible, the address may still be
/// right: a password may be missing, or the address may work only from other machines.
fn check_leads_here(address: &Address) -> Result<(), Report> {
    let server = address.without_user();
    match AutonomousConnection::as_user(address, Some(CLUSTER_ADDRESS_CHECK_TIMEOUT)).and_then(|mut it| it.leads_here()) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("the address {server} leads to another server"),
        )
        .detail("A new cluster begins with this server, under the address at which other nodes reach it.")
        .hint("Give this server's own host and port. To join the other server's cluster, use shardman.join_cluster().")),
        Err(_) if has_own_host_and_port(address) => Ok(()),
        Err(report) => {
            let why = [Some(report.message), report.detail].into_iter().flatten();
            let message = format!("could not check that the address {server} leads to this server");
            let hint = "If the address is wrong, correct it with shardman.set_node_address() before other nodes join.";
            warn(message, &why.collect::<Vec<_>>().join(": "), hint);
            Ok(())
        }
    }
}

/// Whether an address names this machine and the port that this server listens on.
#[allow(unsafe_code)]
fn has_own_host_and_port(address: &Address) -> bool {
    // SAFETY: the postmaster sets the variable before there are backends.
    let port = unsafe { pg_sys::PostPortNumber };
    // A socket can be bound only to an address of this machine.
    i32::from(address.port) == port && UdpSocket::bind((address.host.as_str(), 0)).is_ok()
}

/// The refusal of a second membership.
pub fn already_member(identity: &Identity) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server is a member of a cluster already",
    )
    .detail(format!("It is node {} of cluster {}.", identity.node_id, identity.cluster_id))
    .hint("A server belongs to one cluster at a time.")
}
