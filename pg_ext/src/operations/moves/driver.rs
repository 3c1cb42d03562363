//! The driver of a move: a background process of any node. It holds no
//! transaction while it waits for others, and knows nothing that it could not
//! find out again.

use std::time::Instant;

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use cluster::protocol::block_on;
use cluster::rebalance::{
    CatchUpGoal, Lsn, MoveCommand, MoveWork, Relocation, Step, cut_over, next_step,
};
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pg::{Report, wait};
use pgrx::prelude::*;

use super::cutover;
use super::cutover_steps::{CutoverSteps, FEW_CHANGES, has_left_source};
use super::replica_targets::ReplicaTargets;
use super::target::{ReportProgress, Target, answer, open, open_stream, run_work};
use crate::catalog::registry;
use crate::ha::replicas::may_have_replicas;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::{self, lock_ddl, send};
use crate::settings;
use crate::timeouts::{
    BLOCKED_CUTOVER_RETRY_INTERVAL, CUTOVER_RETRY_INTERVAL, MOVE_CATCH_UP_INTERVAL,
    MOVE_FINAL_CATCH_UP_TIMEOUT,
};
use crate::transfer::ChangeSource;

/// The cutover is tried when no more WAL than this is unread.
const SMALL_LAG: CatchUpGoal = CatchUpGoal::Lag(256 * 1024);

/// The lock timeout of the first cutover attempt. It doubles with each attempt, up to `shardman.move_lock_timeout`.
/// Statements that write to remote partitions access the parent on that node, so two of them, begun on the source and
/// on the destination, may deadlock with the cutover. Only giving up helps then, the sooner the better.
const FIRST_LOCK_TIMEOUT_MS: u32 = 25;

/// A move under way.
pub struct Driver<'a> {
    relocation: Relocation,
    target: Target,
    /// The copies that become the partition's replicas at the cutover.
    replicas: ReplicaTargets,
    report_progress: ReportProgress<'a>,
}

impl<'a> Driver<'a> {
    /// Connects to the source and the destination.
    pub fn begin(
        relocation: Relocation,
        report_progress: ReportProgress<'a>,
    ) -> Result<Self, Report> {
        let (target, replicas) = (Target::open(relocation)?, ReplicaTargets::of(relocation));
        Ok(Driver { relocation, target, replicas, report_progress })
    }

    /// Takes steps until the partition is there and nothing is left of the move.
    /// What was done before an error stays, and is found by the next attempt. An error
    /// because of locks names the transactions that hold them. False if it is to be called again.
    pub fn run(&mut self) -> Result<bool, Report> {
        self.take_steps().map_err(|report| match report.code {
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE => match self.holders_of_locks() {
                Some(holders) => report.detail(holders),
                None => report,
            },
            _ => report,
        })
    }

    fn take_steps(&mut self) -> Result<bool, Report> {
        let mut last = None;
        loop {
            let observed = self.target.observe()?;
            let step = next_step(&observed);
            let previous = last.replace(step);
            if previous != Some(step) && observed.is_registered && step != Step::Register {
                self.note_phase(phase_of(step))?;
            }
            pg::failpoint::reach(format_args!("move-{step:?}"));
            if self.target.build(step, self.report_progress)? {
                continue;
            }
            match step {
                // The caller finds out what has ended the registration.
                Step::Register if previous.is_some() => return Ok(false),
                Step::Register => {
                    // A schema change may have ended an earlier attempt.
                    if self.relocation.stays {
                        self.target.clean_up()?;
                    }
                    self.register()?;
                    return Ok(false);
                }
                Step::CatchUp => {
                    self.build_replicas()?;
                    self.catch_up_and_cut_over()?;
                }
                Step::CleanUp => self.target.clean_up()?,
                // A promotion on the destination has done the move's work, but left its row.
                Step::Finish if observed.is_registered => {
                    everywhere(MoveCommand::Forget(self.relocation))?;
                }
                _ => return Ok(true),
            }
        }
    }

    fn note_phase(&mut self, phase: &str) -> Result<(), Report> {
        let (relocation, phase) = (self.relocation, phase.to_owned());
        self.target.at_destination(&MoveWork::Note { relocation, phase })
    }

    fn build_replicas(&mut self) -> Result<(), Report> {
        if !self.replicas.choose()? {
            return Ok(());
        }
        if !self.replicas.are_registered()? {
            self.register()?;
        }
        self.note_phase("building replicas")?;
        self.replicas.build(self.report_progress)?;
        self.note_phase(phase_of(Step::CatchUp))
    }

    fn register(&self) -> Result<(), Report> {
        everywhere(MoveCommand::Register { relocation: self.relocation, after: None })
    }

    /// Describes the blockers of the cutover in one line; `None` if there are none, or the nodes cannot be asked.
    fn holders_of_locks(&mut self) -> Option<String> {
        let work = MoveWork::HoldersOfLocks(self.relocation);
        let both = [
            (self.relocation.source, &mut self.target.source),
            (self.relocation.destination, &mut self.target.destination),
        ];
        let mut lines = Vec::new();
        for (node, session) in both {
            let holders: Vec<String> = answer(session, &work).unwrap_or_default();
            lines.extend(holders.into_iter().map(|holder| format!("node {node}: {holder}")));
        }
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    /// Returns without a cutover if a promotion has taken the partition from the source, or if its replicas belong on
    /// other nodes by now.
    fn catch_up_and_cut_over(&mut self) -> Result<(), Report> {
        let mut last_try = Instant::now();
        let mut last_logged = None;
        let mut timeout_ms = FIRST_LOCK_TIMEOUT_MS;
        loop {
            pg::worker::reread_settings();
            self.replicas.catch_up_with(&mut self.target, SMALL_LAG)?;
            if in_transaction(|| has_left_source(&self.relocation))? {
                return (self.report_progress)("");
            }
            // Other sessions queue behind the cutover's lock requests, so hopeless attempts are kept rare.
            if let Some(holders) = self.holders_of_locks() {
                (self.report_progress)(&format!("the switch waits for locks: {holders}"))?;
                if last_try.elapsed() < BLOCKED_CUTOVER_RETRY_INTERVAL {
                    wait::pause(WaitEvent::Transfer, MOVE_CATCH_UP_INTERVAL);
                    continue;
                }
            }
            last_try = Instant::now();
            let longest = settings::move_lock_timeout();
            let timeout_ms_now = timeout_ms.min(longest);
            let done = match self.relocation.stays {
                true => self.begin_replica(timeout_ms_now),
                false => self.cut_over(timeout_ms_now),
            };
            match done {
                Ok(()) => return (self.report_progress)(""),
                Err(report) if can_retry_cutover(&report) => {
                    // Log each reason only once.
                    if last_logged.as_ref() != Some(&report.message) {
                        log!("shardman: the cutover of a move is retried: {}", report.message);
                    }
                    last_logged = Some(report.message);
                    timeout_ms = timeout_ms.saturating_mul(2).min(longest);
                    wait::pause(WaitEvent::Transfer, CUTOVER_RETRY_INTERVAL);
                }
                Err(report) => return Err(report),
            }
        }
    }

    /// Turns the copy into a replica: while writers are blocked, the partition is added to the source's stream.
    fn begin_replica(&mut self, timeout_ms: u32) -> Result<(), Report> {
        let name =
            open_stream(&mut self.target.source, &mut self.target.destination, self.relocation)?;
        self.target.changes().catch_up(FEW_CHANGES)?;
        // The destination may wait for a schema change that waits for the source. No detector knows
        // that the two sessions belong together.
        let lock_timeout = MOVE_FINAL_CATCH_UP_TIMEOUT.as_millis() as u64;
        self.target.destination.ask(RemoteQuery::new("SET lock_timeout = $1", &[&lock_timeout]))?;
        self.target.source.ask("BEGIN")?;
        let handed_over = self.hand_over(timeout_ms, name);
        if handed_over.is_err() {
            // A session that is lost has rolled back.
            self.target.source.ask("ROLLBACK").ok();
        }
        handed_over.and(self.target.destination.ask("SET lock_timeout = 0"))?;
        let (relocation, decisions) =
            (self.relocation, answer(&mut self.target.source, &MoveWork::Decisions)?);
        self.target.at_destination(&MoveWork::Complete { relocation, decisions })?;
        everywhere(MoveCommand::Forget(self.relocation))
    }

    /// Applies the last changes and starts streaming, in the source's open transaction, which blocks writers.
    fn hand_over(&mut self, timeout_ms: u32, name: String) -> Result<(), Report> {
        let relocation = self.relocation;
        let since: Lsn =
            answer(&mut self.target.source, &MoveWork::Hold { relocation, timeout_ms })?;
        self.target.changes().drain()?;
        self.target.at_source(&MoveWork::AddToStream { relocation, name })?;
        // This comes last because the source's rollback does not undo it, and a retry needs the copies.
        self.target.at_destination(&MoveWork::Adopt { relocation, since })?;
        self.target.source.ask("COMMIT").map(drop)
    }

    /// Runs the cutover, unless it is no longer wanted in this form.
    fn cut_over(&mut self, timeout_ms: u32) -> Result<(), Report> {
        let relocation = self.relocation;
        let new_replicas = self.replicas.follow(&mut self.target, self.report_progress)?;
        let (target, replicas) = (&mut self.target, &mut self.replicas);
        let mut steps = CutoverSteps::new(target, replicas, new_replicas, timeout_ms);
        if !in_transaction(|| block_on(cut_over(&mut steps, &relocation)))? {
            return Ok(());
        }
        let Relocation { group, partition, destination, .. } = relocation;
        log!(
            "shardman: partition {partition} of group {group} has moved to node {destination}; {}",
            steps.timer.end("commit")
        );
        Ok(())
    }
}

/// Runs a command on all nodes in one distributed transaction, under the DDL lock.
fn everywhere(mut command: MoveCommand) -> Result<(), Report> {
    in_transaction(|| {
        lock_ddl()?;
        if let MoveCommand::Register { relocation, after } = &mut command {
            // Under the DDL lock, this node knows the last schema change that was decided.
            *after = schema_change::current().map(|(_, after)| after);
            if !relocation.stays {
                schema_change::need_every_member()?;
            }
        }
        cutover::apply(&command)?;
        send::send_to_all(&NodeCommand::Move(command))
    })
}

/// Removes what a move or replica build has left on the nodes that are `active`. The others clean up when they return.
pub fn abandon(relocation: Relocation, active: &[NodeId]) -> Result<(), Report> {
    let mut nodes = vec![relocation.source, relocation.destination];
    // Any node may have a copy for a replica.
    if !relocation.stays && in_transaction(|| may_have_replicas(relocation.group))? {
        let others: Vec<_> = active.iter().copied().filter(|it| !nodes.contains(it)).collect();
        nodes.extend(others);
    }
    for node in nodes {
        let member = in_transaction(|| Ok(registry()?.member(node).cloned()))?;
        if let Some(member) = member.filter(|member| active.contains(&member.id)) {
            run_work(&mut open(&member)?, &MoveWork::CleanUp(relocation))?;
        }
    }
    everywhere(MoveCommand::Forget(relocation))
}

/// Whether the error is transient, so that the cutover can be retried.
fn can_retry_cutover(report: &Report) -> bool {
    use PgSqlErrorCode::*;
    matches!(
        report.code,
        ERRCODE_LOCK_NOT_AVAILABLE
            | ERRCODE_T_R_SERIALIZATION_FAILURE
            | ERRCODE_T_R_DEADLOCK_DETECTED
            | ERRCODE_OBJECT_IN_USE
            | ERRCODE_QUERY_CANCELED
    )
}

fn phase_of(step: Step) -> &'static str {
    match step {
        Step::Register => "starting",
        Step::Publish => "publishing",
        Step::MakeSlot => "waiting for old transactions",
        Step::MakeLeaves | Step::Discard => "preparing",
        Step::Copy => "copying",
        Step::MakeIndexes => "building indexes",
        Step::CatchUp => "catching up",
        Step::CleanUp => "cleaning up",
        Step::Finish => "finished",
    }
}
