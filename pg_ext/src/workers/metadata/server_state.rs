//! What the metadata worker reads about its server at startup, and reports at shutdown.

use std::time::Instant;

use cluster::NodeId;
use cluster::metadata::MetadataCommand;
use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use raft::{Client, Request};

use crate::catalog::{is_installed, registry};
use crate::node::identity::{folder, my_identity_if_any};
use crate::node::{incarnation, origin, serving};
use crate::timeouts::{SHUTDOWN_CLIENT_TIMEOUT, SHUTDOWN_POLL_INTERVAL, SHUTDOWN_REPORT_TIMEOUT};

/// The members that this database lists, and where they are reached.
pub fn known_members() -> Result<Vec<(NodeId, String)>, Report> {
    in_transaction(|| {
        if !is_installed() {
            return Ok(Vec::new());
        }
        let registry = registry()?;
        Ok(registry.members().iter().map(|member| (member.id, member.connstr.clone())).collect())
    })
}

/// Reports this server's final WAL position to the log, once no client can commit any more: a copy that has reached it
/// lacks nothing. If the report fails, the position stays unknown.
#[allow(unsafe_code)]
pub fn report_shutdown() {
    let Ok(Some(identity)) = my_identity_if_any() else { return };
    if !serving::is_confirmed() {
        return;
    }
    let begun = Instant::now();
    // SAFETY: the function takes no pointer, and only reads shared memory.
    while unsafe { pg_sys::CountDBConnections(pg_sys::MyDatabaseId) } > 0 {
        if begun.elapsed() > SHUTDOWN_CLIENT_TIMEOUT {
            return;
        }
        std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
    }
    serving::end_to_serve();
    let (node, incarnation) = (identity.node_id, incarnation::current_incarnation());
    let command = MetadataCommand::NoteStop { node, incarnation, written: origin::written() };
    let answer = Client::connect(&folder(), SHUTDOWN_REPORT_TIMEOUT)
        .and_then(|mut client| client.call(&Request::Propose(command)));
    if !matches!(answer, Ok(Ok(_))) {
        log!("shardman: could not report this server's shutdown to the metadata log");
    }
}
