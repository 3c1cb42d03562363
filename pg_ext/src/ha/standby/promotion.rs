//! The side of the standby: it asks for its node's place, and promotes itself when it has it.
#![allow(unsafe_code)]

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use cluster::NodeId;
use pg::Report;
use pg::session::is_standby;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::receiver;
use crate::catalog::{Member, forget_registry, is_installed, registry};
use crate::node::identity::{folder, my_identity_if_any};
use crate::node::{incarnation, worker};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::autonomous_pool::AutonomousPool;

/// Between two questions.
const INTERVAL: Duration = Duration::from_millis(250);
/// For logging in to a node, and for its answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Returns when this server is no standby any more; false if it is stopped before.
pub fn until_promoted() -> bool {
    let (mut candidate, mut has_place) = (Candidate::default(), false);
    while is_standby() {
        if !worker::wait(INTERVAL) {
            return false;
        }
        worker::reread_settings();
        if !has_place {
            // Most often an error says that the node that was asked is gone; the next one is
            // asked then.
            match in_transaction(|| candidate.ask()) {
                Ok(answer) => has_place = answer,
                Err(_) => candidate.sessions = AutonomousPool::default(),
            }
            if has_place {
                log!("shardman: this standby takes the place of its node");
            }
        }
        // Again until it is done.
        if has_place && let Err(error) = promote() {
            warning!("shardman: could not promote this server: {error}");
        }
    }
    true
}

#[derive(Default)]
struct Candidate {
    sessions: AutonomousPool,
    /// How many nodes have been tried.
    tried: usize,
}

impl Candidate {
    /// Whether the log has given the node's place to this server.
    fn ask(&mut self) -> Result<bool, Report> {
        let Some(identity) = my_identity_if_any()? else { return Ok(false) };
        // Others that replay WAL are being restored from a backup.
        if !is_installed() || !data_directory().join("standby.signal").exists() {
            return Ok(false);
        }
        let (node, name) = (identity.node_id, quote_literal(receiver::name()?));
        // Wherever this ends with an error, another node is asked next.
        let turn = self.tried;
        self.tried += 1;
        let Some(session) = session(&mut self.sessions, node, turn)? else { return Ok(false) };
        // One that was drawn may have been given the place: an answer was lost, or the server
        // was started again.
        if incarnation::drawn_incarnation().map_err(cannot_begin)?.is_none() {
            let may = session.value(&format!("SELECT shardman.may_take_place({node}, {name})"))?;
            if may != "t" {
                self.tried = turn;
                return Ok(false);
            }
        }
        let incarnation = incarnation::draw_incarnation().map_err(cannot_begin)?;
        let sql = format!("SELECT shardman.take_place({node}, {name}, {})", incarnation.0);
        let is_given = session.value(&sql)? == "t";
        self.tried = turn;
        if !is_given {
            incarnation::forget_drawn_incarnation().map_err(cannot_begin)?;
        }
        Ok(is_given)
    }
}

/// With one of the other nodes, in turns.
fn session(
    sessions: &mut AutonomousPool,
    me: NodeId,
    turn: usize,
) -> Result<Option<&mut AutonomousConnection>, Report> {
    // What the node's server has written since.
    forget_registry();
    let registry = registry()?;
    let others: Vec<_> = registry.members().iter().filter(|member| member.id != me).collect();
    let Some(member) = others.get(turn % others.len().max(1)) else { return Ok(None) };
    let open = |it: &Member| {
        AutonomousConnection::open_session_within(&it.connstr, &it.name, ANSWER_WITHIN)
    };
    sessions.get(member, open).map(Some)
}

fn cannot_begin(error: std::io::Error) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_IO_ERROR, "could not enter a start of the server in a file")
        .detail(error.to_string())
}

fn data_directory() -> PathBuf {
    folder().parent().map(Into::into).unwrap_or_default()
}

/// As pg_promote() does.
fn promote() -> std::io::Result<()> {
    File::create(data_directory().join("promote"))?;
    // SAFETY: the postmaster looks for the file at this signal.
    match unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGUSR1) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
