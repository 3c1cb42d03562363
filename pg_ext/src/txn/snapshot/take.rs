//! Taking a snapshot of the cluster. The rule is in `cluster::txn`.
//!
//! PostgreSQL fixes a transaction's snapshot before any hook of its first
//! statement runs, so it is taken as soon as REPEATABLE READ is in force: after
//! BEGIN, or after SET TRANSACTION.

use std::time::Instant;

use cluster::NodeId;
use cluster::txn::{Attempt, Closing, GateRequest, SnapshotAttempts, is_still_closed};
use fdw::session::Everywhere;
use pg::transaction::isolation;
use pg::wait::WaitEvent;
use pg::{Report, session, wait};
use pgrx::prelude::*;

use super::current::{Current, current, remember};
use crate::catalog::is_installed;
use crate::node::session_kind::is_node_session;
use crate::node::{identity, outages};
use crate::rpc::node_session::GATE;
use crate::rpc::peers;
use crate::settings;
use crate::txn::gate;

/// Whether BEGIN or SET TRANSACTION may have to take a snapshot of the cluster.
pub fn is_wanted() -> bool {
    let is_backend = session::backend_type() == pg_sys::BackendType::B_BACKEND;
    is_backend && settings::global_snapshot() && !is_node_session()
}

/// Takes the snapshot, if one is needed, after BEGIN or SET TRANSACTION. `is_top` as ProcessUtility has it: in a
/// procedure a transaction may begin without a block.
#[allow(unsafe_code)]
pub fn after_setting(is_import: bool, is_top: bool) -> Result<(), Report> {
    // SAFETY: only this process's main thread writes the state that is read.
    let (is_block, has_snapshot, is_standby) = unsafe {
        (pg_sys::IsTransactionBlock(), pg_sys::FirstSnapshotSet, pg_sys::RecoveryInProgress())
    };
    if is_import {
        remember(Current::Imported);
        return Ok(());
    }
    if isolation() != pg_sys::XACT_REPEATABLE_READ
        || current() != Current::Local
        || has_snapshot
        || (is_top && !is_block)
        || is_standby
        || !is_installed()
    {
        return Ok(());
    }
    let Some(identity) = identity::my_identity_if_any()? else { return Ok(()) };
    let me = identity.node_id;
    let others = peers::others()?;
    // Recorded first: the remote transactions begin while it is taken, and if that fails, the local one is over.
    remember(Current::Cluster(others.as_slice().into()));
    if others.is_empty() {
        return Ok(());
    }
    at_one_instant(
        me,
        &others,
        &Operation {
            // The first statement that needs a snapshot fixes it.
            there: &|all| Ok(all.send("SELECT 1")?.collect()?),
            // SAFETY: the first call in a transaction at this level fixes its snapshot.
            here: &|| unsafe {
                pg_sys::GetTransactionSnapshot();
            },
            late: PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            may_restart: true,
        },
    )
}

/// What is done on all nodes while nothing is committed on any.
pub struct Operation<'a> {
    /// Performs the operation on the other nodes.
    pub there: &'a dyn Fn(&Everywhere) -> Result<(), Report>,
    /// Performs the operation on this node.
    pub here: &'a dyn Fn(),
    /// The SQLSTATE if the operation outlasts the gates' lease. With `lock_not_available` it is retried.
    pub late: PgSqlErrorCode,
    /// Whether the remote transactions begin with the operation, so that they can be rolled back for another attempt.
    pub may_restart: bool,
}

/// The nodes in the order in which their gates are closed.
struct Nodes {
    /// The node with the lowest id; `None` if that is this node.
    turnstile: Option<Everywhere>,
    rest: Everywhere,
    all: Everywhere,
    /// The other nodes, each with the number of its latest outage when the snapshot was asked for.
    outages: Vec<(NodeId, u32)>,
}

/// Closes the gates of all nodes, performs the operation, and opens them.
pub fn at_one_instant(
    me: NodeId,
    others: &[NodeId],
    operation: &Operation<'_>,
) -> Result<(), Report> {
    let outages = others.iter().map(|node| (*node, outages::latest(*node).number)).collect();
    // All sessions are opened at once; the others find them open.
    let all = Everywhere::open(others)?;
    let nodes = match others {
        [lowest, rest @ ..] if *lowest < me => Nodes {
            turnstile: Some(Everywhere::open(&[*lowest])?),
            rest: Everywhere::open(rest)?,
            all,
            outages,
        },
        _ => Nodes { turnstile: None, rest: Everywhere::open(others)?, all, outages },
    };
    let mut attempts = match operation.may_restart {
        true => SnapshotAttempts::default(),
        false => SnapshotAttempts::only_one(),
    };
    let mut last = None;
    while let Some(attempt) = attempts.next_attempt() {
        // The pause lets commits through between two attempts.
        wait::sleep(WaitEvent::Snapshot, attempt.pause);
        match nodes.try_once(attempt, operation) {
            Ok(()) => return Ok(()),
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE => {
                gate::open();
                if operation.may_restart {
                    nodes.all.roll_back()?;
                }
                last = Some(report);
            }
            Err(report) => return Err(report),
        }
    }
    let reason = last.map_or(String::new(), |report| match report.detail {
        Some(detail) => format!("{}: {detail}", report.message),
        None => report.message,
    });
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not take a snapshot of the cluster in time",
    )
    .detail(reason)
    .hint("Run the transaction again. Look at shardman.in_doubt on all nodes if this persists."))
}

impl Nodes {
    /// One attempt: closes all gates, performs the operation on each node, opens them. `lock_not_available` if it may
    /// be tried again.
    fn try_once(&self, attempt: Attempt, operation: &Operation<'_>) -> Result<(), Report> {
        let closing =
            |is_turnstile| Closing { is_turnstile, drain: attempt.drain, lease: attempt.lease };
        let ask = |request: GateRequest| format!("SET {GATE} TO '{request}'");
        let asked = Instant::now();
        match &self.turnstile {
            None => gate::close(closing(true))?,
            Some(node) => node.send(&ask(GateRequest::Close(closing(true))))?.collect()?,
        }
        // Each session in the queue for the turnstile would keep the gates closed while it waits for such a node.
        let has_gone_down =
            |(node, known): &&(NodeId, u32)| outages::latest(*node).number != *known;
        if let Some((node, _)) = self.outages.iter().find(has_gone_down) {
            return Err(outages::failing_over(*node)
                .detail("It was marked down while the snapshot was being taken."));
        }
        let close = ask(GateRequest::Close(closing(false)));
        let sent = self.rest.send(&close)?;
        // This node's gate is closed while the others close theirs.
        let closed_here = match self.turnstile {
            None => Ok(()),
            Some(_) => gate::close(closing(false)),
        };
        let closed_there = sent.collect();
        closed_here?;
        closed_there?;
        (operation.there)(&self.all)?;
        if !is_still_closed(asked.elapsed(), attempt.lease) {
            return Err(Report::new(operation.late, "the nodes did not answer in time"));
        }
        (operation.here)();
        self.all.send_detached(&ask(GateRequest::Open))?;
        gate::open();
        Ok(())
    }
}
