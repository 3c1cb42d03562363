//! Makes a node active that has copied the replicated tables under the writer locks.
//!
//! Those locks can be lost at any moment. So the activation is announced first, and a writer that gets a lock
//! afterwards withdraws the announcement: the metadata log decides which of the two came first.

use cluster::metadata::{LogVersion, MetadataCommand};
use pg::Report;
use pg::wait::{WaitEvent, wait_until};
use pgrx::prelude::*;

use crate::catalog::{Member, registry};
use crate::node::log_client::{propose, propose_any};
use crate::node::{member_list, serving};
use crate::rpc::autonomous::AutonomousConnection;
use crate::timeouts::{ACTIVATION_TIMEOUT, CATALOG_POLL_INTERVAL};

/// Proposes `command`, which activates a node. The writer locks were granted by `home` in `epoch`, and `check_locks`
/// fails if they have been lost. Returns the epoch in which the node is active.
pub fn activate(
    mut command: MetadataCommand,
    (home, mut epoch): (&Member, u64),
    check_locks: impl FnOnce() -> Result<(), Report>,
) -> Result<u64, Report> {
    if serving::all_have(LogVersion(3)) {
        let mut session = AutonomousConnection::to_member(home, ACTIVATION_TIMEOUT)?;
        propose(advance(epoch, true))?;
        epoch += 1;
        // From then on the home refuses the writers that do not know of the announcement.
        wait_for_epoch(home, &mut session, epoch)?;
        command = MetadataCommand::InEpoch(epoch, Box::new(command));
    }
    check_locks()?;
    pg::failpoint::reach("activation");
    propose(command).map(|()| epoch + 1)
}

/// Withdraws an announced activation, and waits until the catalogue shows the outcome. The caller has just got a
/// writer lock, so the node that was to be activated has lost its own.
pub fn withdraw_announcement() -> Result<(), Report> {
    let is_settled = || {
        let (epoch, is_announced) = serving::log_epoch();
        if is_announced {
            // A refusal means that the epoch is over already.
            propose_any(advance(epoch, false))?;
        }
        Ok(!is_announced && registry()?.epoch() == epoch)
    };
    // A server that the cluster has not recognised knows no epoch, and is refused before it reaches another node.
    if !serving::is_confirmed() || is_settled()? {
        return Ok(());
    }
    member_list::wait_for_catalogs(is_settled, "the current list of active nodes")
}

/// Waits until the catalogue of `member` has reached `epoch`.
pub fn wait_for_epoch(
    member: &Member,
    session: &mut AutonomousConnection,
    epoch: u64,
) -> Result<(), Report> {
    let mut knows = false;
    wait_until(WaitEvent::CatalogUpdate, ACTIVATION_TIMEOUT, CATALOG_POLL_INTERVAL, || {
        knows = session.ask("SELECT epoch FROM shardman.node_epoch")?.one::<u64>()? >= epoch;
        Ok(knows || pg::worker::is_shutdown_requested())
    })?;
    if knows {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        format!("node \"{}\" has not applied the metadata log in time", member.name),
    )
    .hint("Look at shardman.raft_status on that node, and try again."))
}

fn advance(epoch: u64, announces: bool) -> MetadataCommand {
    MetadataCommand::InEpoch(epoch, Box::new(MetadataCommand::AdvanceEpoch { announces }))
}
