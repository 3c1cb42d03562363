//! The driver's side of one transfer target: its sessions with the source and the destination, and the steps that fill it.

use cluster::NodeId;
use cluster::rebalance::{
    CatchUpGoal, CaughtUp, MoveWork, Observed, ObservedDestination, Relocation, Step,
};
use pg::json::to_json;
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pg::{Report, query, wait};
use pgrx::prelude::*;
use serde::de::DeserializeOwned;

use super::destination::key;
use crate::catalog::{Member, forget_registry, registry};
use crate::ddl::common::in_use::{group_is_gone, promoted_elsewhere};
use crate::jobs::errors::unknown_node;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::{MOVE_CATCH_UP_INTERVAL, MOVE_FINAL_CATCH_UP_TIMEOUT};
use crate::transfer::ChangeSource;

/// Shows users what the move waits for; an empty text clears the message. Fails if the job has another driver by now.
pub type ReportProgress<'a> = &'a mut dyn FnMut(&str) -> Result<(), Report>;

/// A copy of a partition that is being made.
pub struct Target {
    pub relocation: Relocation,
    pub source: AutonomousConnection,
    pub destination: AutonomousConnection,
    /// The step that this driver has taken last.
    last: Option<Step>,
}

impl Target {
    /// Connects to the source and the destination.
    pub fn open(relocation: Relocation) -> Result<Target, Report> {
        let (source, destination) = in_transaction(|| {
            forget_registry();
            let registry = registry()?;
            let member = |id| registry.member(id).cloned().ok_or_else(|| unknown_node(id));
            Ok((member(relocation.source)?, member(relocation.destination)?))
        })?;
        Ok(Target {
            relocation,
            source: open(&source)?,
            destination: open(&destination)?,
            last: None,
        })
    }

    /// Takes a step if it is one of those between the registration and the catch-up, and returns whether it is.
    pub fn build(
        &mut self,
        step: Step,
        report_progress: ReportProgress<'_>,
    ) -> Result<bool, Report> {
        let (relocation, previous) = (self.relocation, self.last.replace(step));
        match step {
            Step::Publish => self.at_source(&MoveWork::Publish(relocation))?,
            Step::MakeSlot => self.make_slot(report_progress)?,
            Step::MakeLeaves => {
                // An earlier attempt may have made the slot and ended before the wait that follows.
                if previous != Some(Step::MakeSlot) {
                    self.make_slot(report_progress)?;
                }
                let description = answer(&mut self.source, &MoveWork::Describe(relocation))?;
                self.at_destination(&MoveWork::MakeLeaves { relocation, description })?;
            }
            Step::Discard => self.at_destination(&MoveWork::Discard(relocation))?,
            Step::Copy => self.copy()?,
            Step::MakeIndexes => {
                let description = answer(&mut self.source, &MoveWork::Describe(relocation))?;
                self.at_destination(&MoveWork::MakeIndexes { relocation, description })?;
            }
            Step::Register | Step::CatchUp | Step::CleanUp | Step::Finish => return Ok(false),
        }
        Ok(true)
    }

    /// Asks both nodes for their state. Fails if a promotion has taken the partition elsewhere.
    pub fn observe(&mut self) -> Result<Observed, Report> {
        let relocation = self.relocation;
        let (at, is_registered) = in_transaction(|| {
            let [group, partition] = key(&relocation);
            let is_registered = query::get_one::<bool>(
                "SELECT EXISTS (SELECT FROM shardman.move WHERE group_id = $1 AND pnum = $2
                        AND job_id = $3)",
                &[group, partition, relocation.job.into()],
            )?;
            Ok((node_of(&relocation)?, is_registered == Some(true)))
        })?;
        let source = answer(&mut self.source, &MoveWork::ObserveSource(relocation))?;
        let observe = MoveWork::ObserveDestination(relocation);
        let destination: ObservedDestination = answer(&mut self.destination, &observe)?;
        let is_there = match relocation.stays {
            true => destination.is_held,
            false => at == relocation.follows.unwrap_or(relocation.destination),
        };
        // Before the registration, which checks the place, this node may not have heard of the last move.
        if is_registered && !is_there && at != relocation.source {
            return Err(promoted_elsewhere(at));
        }
        Ok(Observed { is_registered, is_there, source, destination })
    }

    /// Has the source do some work.
    pub fn at_source(&mut self, work: &MoveWork) -> Result<(), Report> {
        run_work(&mut self.source, work)
    }

    /// Has the destination do some work.
    pub fn at_destination(&mut self, work: &MoveWork) -> Result<(), Report> {
        run_work(&mut self.destination, work)
    }

    /// Removes what is left on both nodes.
    pub fn clean_up(&mut self) -> Result<(), Report> {
        self.at_source(&MoveWork::CleanUp(self.relocation))?;
        self.at_destination(&MoveWork::CleanUp(self.relocation))
    }

    fn make_slot(&mut self, report_progress: ReportProgress<'_>) -> Result<(), Report> {
        let old: Vec<String> = answer(&mut self.source, &MoveWork::OldTransactions)?;
        if !old.is_empty() {
            let source = self.relocation.source;
            report_progress(&format!(
                "waits for transactions of node {source}: {}",
                old.join("; ")
            ))?;
        }
        self.at_source(&MoveWork::MakeSlot(self.relocation))?;
        report_progress("")
    }

    fn copy(&mut self) -> Result<(), Report> {
        let work = to_json(&MoveWork::Copy(self.relocation))?;
        let sql = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT shardman.move_work($1); COMMIT";
        self.destination.ask(RemoteQuery::new(sql, &[&work])).map(drop)
    }

    /// The changes that the copy lacks.
    pub fn changes(&mut self) -> SlotChanges<'_> {
        let relocation = self.relocation;
        SlotChanges { destination: &mut self.destination, relocation, is_last: false }
    }
}

/// The changes in the source's slot, which the destination fetches and applies.
pub struct SlotChanges<'a> {
    destination: &'a mut AutonomousConnection,
    relocation: Relocation,
    /// Whether writers are blocked.
    is_last: bool,
}

impl SlotChanges<'_> {
    /// Applies all remaining changes. Writers must be blocked.
    pub fn drain(mut self) -> Result<(), Report> {
        self.is_last = true;
        let goal = CatchUpGoal::Drained(MOVE_FINAL_CATCH_UP_TIMEOUT);
        if self.catch_up(goal)? {
            return Ok(());
        }
        let code = PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE;
        Err(Report::new(code, "the last changes were not applied in time").hint(
            "The job tries again by itself. If this repeats, reduce the writes to the partition.",
        ))
    }
}

impl ChangeSource for SlotChanges<'_> {
    fn apply_round(&mut self) -> Result<CaughtUp, Report> {
        let work = MoveWork::CatchUp { relocation: self.relocation, is_last: self.is_last };
        answer(self.destination, &work)
    }

    fn between_rounds(&mut self, last: &CaughtUp) -> Result<(), Report> {
        if last.changes == 0 {
            wait::pause(WaitEvent::Transfer, MOVE_CATCH_UP_INTERVAL);
        }
        Ok(())
    }
}

/// The node that has the partition now. Needs a transaction.
pub fn node_of(relocation: &Relocation) -> Result<NodeId, Report> {
    forget_registry();
    let registry = registry()?;
    let placement = registry.placement(relocation.group).unwrap_or_default();
    let at = placement.get(usize::from(relocation.partition.0)).copied();
    at.ok_or_else(|| group_is_gone(relocation.group))
}

/// Opens a session for the work of a move.
pub fn open(member: &Member) -> Result<AutonomousConnection, Report> {
    let mut connection =
        in_transaction(|| AutonomousConnection::to_member(member, None)?.if_recognised(member))?;
    // The connection check ends the work of a driver that has died.
    connection
        .ask("SET client_connection_check_interval = '1s'; SET shardman.global_snapshot = off")?;
    Ok(connection)
}

/// Has `source` keep a stream for `replica_node`, and returns its name.
pub fn open_stream(
    source: &mut AutonomousConnection,
    replica_node: &mut AutonomousConnection,
    relocation: Relocation,
) -> Result<String, Report> {
    let name: String = answer(replica_node, &MoveWork::NameStream(relocation))?;
    run_work(source, &MoveWork::OpenStream { name: name.clone() })?;
    run_work(source, &MoveWork::KeepChanges { name: name.clone() })?;
    Ok(name)
}

/// Runs a step of a move on the node of `session`.
pub fn run_work(session: &mut AutonomousConnection, work: &MoveWork) -> Result<(), Report> {
    session.call("move_work", &[&to_json(work)?]).map(drop)
}

/// Like [`run_work`], and reads the answer.
pub fn answer<T: DeserializeOwned>(
    session: &mut AutonomousConnection,
    work: &MoveWork,
) -> Result<T, Report> {
    session.call("move_work", &[&to_json(work)?])?.json()
}
