//! The standby's side of a failover: it asks to replace its node's server, and promotes itself when the log agrees.

use std::fs::File;

use cluster::NodeId;
use cluster::protocol::block_on;
use cluster::recovery::{Candidate, ask_for_place};
use cluster::txn::Incarnation;
use pg::session::{data_directory, is_standby};
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pg::{Report, query};
use pgrx::prelude::*;

use super::receiver;
use crate::catalog::{Member, forget_registry, is_installed, registry};
use crate::node::identity::my_identity_if_any;
use crate::node::{incarnation, worker};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::autonomous_pool::AutonomousPool;
use crate::timeouts::{STANDBY_PROMOTION_POLL_INTERVAL, STANDBY_PROMOTION_QUERY_TIMEOUT};

/// Waits until this server is promoted. Returns false if it is shut down first.
pub fn wait_until_promoted() -> bool {
    let (mut others, mut has_place) = (OtherNodes::default(), false);
    while is_standby() {
        if !worker::wait(WaitEvent::Promotion, STANDBY_PROMOTION_POLL_INTERVAL) {
            return false;
        }
        worker::reread_settings();
        if has_place {
            if let Err(report) = in_transaction(end_conflicting_clients) {
                warning!("shardman: could not end the sessions of clients: {}", report.message);
            }
        } else {
            // Usually an error means that the node that was asked is down. The next one is asked then.
            match in_transaction(|| others.ask()) {
                Ok(answer) => has_place = answer,
                Err(_) => others.sessions = AutonomousPool::default(),
            }
            if has_place {
                log!("shardman: this standby takes the place of its node");
            }
        }
        // The request is repeated until recovery has ended.
        if has_place && let Err(error) = promote() {
            warning!("shardman: could not promote this server: {error}");
        }
    }
    true
}

/// Ends the clients that are not idle if replay waits in a recovery conflict. The promotion comes after the replay of
/// all WAL, which would wait for them as long as `max_standby_streaming_delay`.
fn end_conflicting_clients() -> Result<(), Report> {
    let ended = query::select::<bool>(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE backend_type = 'client backend' AND state <> 'idle' AND EXISTS (
             SELECT FROM pg_stat_activity WHERE backend_type = 'startup'
                 AND (wait_event_type IN ('Lock', 'BufferPin') OR wait_event LIKE 'RecoveryConflict%'))",
        &[],
    )?;
    if !ended.is_empty() {
        log!("shardman: terminating {} sessions, which may block the promotion", ended.len());
    }
    Ok(())
}

#[derive(Default)]
struct OtherNodes {
    sessions: AutonomousPool,
    /// How many nodes have been tried.
    tried: usize,
}

impl OtherNodes {
    /// Whether the log has given the node's place to this server.
    fn ask(&mut self) -> Result<bool, Report> {
        let Some(identity) = my_identity_if_any()? else { return Ok(false) };
        // Others that replay WAL are being restored from a backup.
        if !is_installed() || !data_directory().join("standby.signal").exists() {
            return Ok(false);
        }
        let (node, name) = (identity.node_id, receiver::name()?);
        // Wherever this ends with an error, another node is asked next.
        let turn = self.tried;
        self.tried += 1;
        let Some(session) = session(&mut self.sessions, node, turn)? else { return Ok(false) };
        let is_given = block_on(ask_for_place(&mut ThisStandby { node, name, session }))?;
        self.tried = turn;
        Ok(is_given)
    }
}

/// This server, with a session on another node.
struct ThisStandby<'a> {
    node: NodeId,
    /// The name under which it receives the node's WAL.
    name: String,
    session: &'a mut AutonomousConnection,
}

impl Candidate for ThisStandby<'_> {
    type Error = Report;

    fn has_drawn(&mut self) -> Result<bool, Report> {
        Ok(incarnation::drawn_incarnation().map_err(incarnation_file_error)?.is_some())
    }

    fn draw_incarnation(&mut self) -> Result<Incarnation, Report> {
        incarnation::draw_incarnation().map_err(incarnation_file_error)
    }

    fn forget_incarnation(&mut self) -> Result<(), Report> {
        incarnation::forget_drawn_incarnation().map_err(incarnation_file_error)
    }

    fn inherit_earlier(&mut self, own: Incarnation) -> Result<(), Report> {
        incarnation::inherit_earlier(own).map_err(incarnation_file_error)
    }

    async fn may_take_place(&mut self) -> Result<bool, Report> {
        self.session.call("may_take_place", &[&self.node, &self.name])?.one()
    }

    async fn take_place(&mut self, incarnation: Incarnation) -> Result<bool, Report> {
        self.session.call("take_place", &[&self.node, &self.name, &incarnation.0])?.one()
    }
}

/// A connection to one of the other nodes, which `turn` selects round-robin.
fn session(
    sessions: &mut AutonomousPool,
    me: NodeId,
    turn: usize,
) -> Result<Option<&mut AutonomousConnection>, Report> {
    // The primary may have changed the list of members.
    forget_registry();
    let registry = registry()?;
    let others: Vec<_> = registry.members().iter().filter(|member| member.id != me).collect();
    let Some(member) = others.get(turn % others.len().max(1)) else { return Ok(None) };
    let open = |it: &Member| {
        AutonomousConnection::to_server(&it.connstr, &it.name, STANDBY_PROMOTION_QUERY_TIMEOUT)
    };
    sessions.get(member, open).map(Some)
}

/// The error for a failed access to the file with the drawn incarnation.
pub fn incarnation_file_error(error: std::io::Error) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_IO_ERROR, "could not record this server's new incarnation")
        .detail(error.to_string())
}

/// Requests the promotion of this server, as `pg_promote()` does.
#[allow(unsafe_code)]
fn promote() -> std::io::Result<()> {
    File::create(data_directory().join("promote"))?;
    // SAFETY: `kill` takes no pointer. At this signal the postmaster checks for the file.
    match unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGUSR1) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
