//! Changes the cluster's credential on all nodes.

use cluster::Credential;
use pg::Report;

use crate::catalog::registry;
use crate::node::credential::credential;
use crate::node::role::random_hex;
use crate::rpc::autonomous::AutonomousConnection;
use crate::schema_change::lock_ddl;
use crate::timeouts::CREDENTIAL_CHANGE_TIMEOUT;

/// Generates a new credential and has all nodes adopt it in turn, without interrupting their work.
pub fn change() -> Result<(), Report> {
    // A server that joins meanwhile is either listed here, or gets the new credential under this lock.
    lock_ddl()?;
    let registry = registry()?;
    let mut sessions = Vec::new();
    for member in registry.members() {
        let session = AutonomousConnection::to_member(member, CREDENTIAL_CHANGE_TIMEOUT).map_err(|report| {
            let hint = "Call the function again when all nodes are up; a node that is lost for good is removed with shardman.rm_node().";
            Report::new(report.code, "the credential is changed on all nodes or on none")
                .detail(format!("Node {} does not answer: {}.", member.id, report.message))
                .hint(hint)
        })?;
        sessions.push((member, session));
    }
    let credential = Credential(random_hex::<32>()?);
    for is_asked_for in [false, true] {
        for (member, session) in &mut sessions {
            send_credential(session, &credential, is_asked_for).map_err(|report| {
                Report::new(
                    report.code,
                    format!("node {} has not changed its credential", member.id),
                )
                .detail(format!("{}. All nodes still reach each other.", report.message))
                .hint("Call the function again.")
            })?;
        }
    }
    Ok(())
}

/// Sends the current credential to a server that may have an earlier one, such as a restored server.
pub fn send_current_credential(session: &mut AutonomousConnection) -> Result<(), Report> {
    send_credential(session, &credential()?, true)
}

fn send_credential(
    session: &mut AutonomousConnection,
    credential: &Credential,
    is_asked_for: bool,
) -> Result<(), Report> {
    session.keep_secret()?;
    session.call("take_credential", &[&credential.0, &is_asked_for]).map(drop)
}
