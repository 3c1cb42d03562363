//! What the worker knows of its server at the beginning and says of it at the end.
#![allow(unsafe_code)]

use std::time::{Duration, Instant};

use cluster::NodeId;
use cluster::metadata::MetadataCommand;
use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use raft::{Client, Request};

use crate::catalog::{is_installed, registry};
use crate::node::identity::{folder, my_identity_if_any};
use crate::node::{incarnation, origin, serving};

/// For the clients' backends to end, which have been told to.
const CLIENTS_END_WITHIN: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(5);
/// For the log's answer: the server's end does not wait for more.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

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

/// Tells the log how far this server's WAL has come, once no client can commit any more:
/// a copy that has as much lacks nothing. If it cannot be said, nothing is known then.
pub fn say() {
    let Ok(Some(identity)) = my_identity_if_any() else { return };
    if !serving::is_confirmed() {
        return;
    }
    let begun = Instant::now();
    // SAFETY: both read shared memory.
    while unsafe { pg_sys::CountDBConnections(pg_sys::MyDatabaseId) } > 0 {
        if begun.elapsed() > CLIENTS_END_WITHIN {
            return;
        }
        std::thread::sleep(PAUSE);
    }
    serving::end_to_serve();
    let (node, incarnation) = (identity.node_id, incarnation::current_incarnation());
    let command = MetadataCommand::NoteStop { node, incarnation, written: origin::written() };
    let told = Client::connect(&folder(), ANSWER_WITHIN)
        .and_then(|mut client| client.call(&Request::Propose(command)));
    if !matches!(told, Ok(Ok(_))) {
        log!("shardman: the metadata log was not told that this server stops in order");
    }
}
