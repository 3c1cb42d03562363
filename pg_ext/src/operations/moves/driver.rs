//! The driver of a move: a background process of any node. It holds no
//! transaction while it waits for others, and knows nothing that it could not
//! find out again.

use std::time::Instant;

use cluster::NodeId;
use cluster::ddl::NodeCommand;
use cluster::rebalance::{
    CatchUpGoal, CaughtUp, Lsn, MoveCommand, MoveWork, Observed, ObservedDestination, Relocation,
    Step, next_step,
};
use pg::json::to_json;
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pg::{Report, query, wait};
use pgrx::prelude::*;
use serde::de::DeserializeOwned;

use super::cutover;
use super::cutover_timer::CutoverTimer;
use super::destination::key;
use crate::catalog::{Member, forget_registry, registry, replica_levels};
use crate::ddl::common::in_use::{group_is_gone, promoted_elsewhere};
use crate::jobs::errors::unknown_node;
use crate::node::identity::my_identity;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::peers;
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
/// The goal just before writers are blocked. The cutover is tried even if it is missed.
const FEW_CHANGES: CatchUpGoal = CatchUpGoal::FewChanges { changes: 50, rounds: 10 };

/// The lock timeout of the first cutover attempt. It doubles with each attempt, up to `shardman.move_lock_timeout`.
/// Statements that write to remote partitions access the parent on that node, so two of them, begun on the source and
/// on the destination, may deadlock with the cutover. Only giving up helps then, the sooner the better.
const FIRST_LOCK_TIMEOUT_MS: u32 = 25;

/// A move under way.
pub struct Driver<'a> {
    relocation: Relocation,
    source: AutonomousConnection,
    destination: AutonomousConnection,
    report_progress: ReportProgress<'a>,
}

/// Shows users what the move waits for; an empty text clears the message. Fails if the job has another driver by now.
pub type ReportProgress<'a> = &'a mut dyn FnMut(&str) -> Result<(), Report>;

impl<'a> Driver<'a> {
    /// Connects to the source and the destination.
    pub fn begin(
        relocation: Relocation,
        report_progress: ReportProgress<'a>,
    ) -> Result<Self, Report> {
        let (source, destination) = in_transaction(|| {
            forget_registry();
            let registry = registry()?;
            let member = |id| registry.member(id).cloned().ok_or_else(|| unknown_node(id));
            Ok((member(relocation.source)?, member(relocation.destination)?))
        })?;
        let (source, destination) = (open(&source)?, open(&destination)?);
        Ok(Driver { relocation, source, destination, report_progress })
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
        let (relocation, mut last) = (self.relocation, None);
        loop {
            let observed = self.observe()?;
            let step = next_step(&observed);
            if last != Some(step) && observed.is_registered && step != Step::Register {
                let phase = phase_of(step).to_owned();
                self.at_destination(&MoveWork::Note { relocation, phase })?;
            }
            let previous = last.replace(step);
            pg::failpoint::reach(format_args!("move-{step:?}"));
            match step {
                // A schema change may have ended an earlier attempt, and the replica may no longer be wanted.
                Step::Register if self.relocation.stays => {
                    self.clean_up()?;
                    self.register()?;
                    return Ok(false);
                }
                Step::Register => self.register()?,
                Step::Publish => self.at_source(&MoveWork::Publish(self.relocation))?,
                Step::MakeSlot => self.make_slot()?,
                Step::MakeLeaves => {
                    // An earlier attempt may have made the slot and ended before the wait that follows.
                    if previous != Some(Step::MakeSlot) {
                        self.make_slot()?;
                    }
                    let description = answer(&mut self.source, &MoveWork::Describe(relocation))?;
                    self.at_destination(&MoveWork::MakeLeaves { relocation, description })?;
                }
                Step::Discard => self.at_destination(&MoveWork::Discard(self.relocation))?,
                Step::Copy => self.copy()?,
                Step::MakeIndexes => {
                    let description = answer(&mut self.source, &MoveWork::Describe(relocation))?;
                    self.at_destination(&MoveWork::MakeIndexes { relocation, description })?;
                }
                Step::CatchUp => self.catch_up_and_cut_over()?,
                Step::CleanUp => self.clean_up()?,
                // A promotion on the destination has done the move's work, but left its row.
                Step::Finish if observed.is_registered => {
                    everywhere(MoveCommand::Forget(self.relocation))?;
                }
                Step::Finish => return Ok(true),
            }
        }
    }

    /// Undoes what was done, unless the partition is there already.
    pub fn give_up(&mut self) -> Result<(), Report> {
        self.clean_up()?;
        everywhere(MoveCommand::Forget(self.relocation))
    }

    fn register(&self) -> Result<(), Report> {
        everywhere(MoveCommand::Register { relocation: self.relocation, after: None })
    }

    fn observe(&mut self) -> Result<Observed, Report> {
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
        let is_there =
            if relocation.stays { destination.is_held } else { at == relocation.destination };
        // Before the registration, which checks the place, this node may not have heard of the last move.
        if is_registered && !is_there && at != relocation.source {
            return Err(promoted_elsewhere(at));
        }
        Ok(Observed { is_registered, is_there, source, destination })
    }

    fn at_source(&mut self, work: &MoveWork) -> Result<(), Report> {
        run_work(&mut self.source, work)
    }

    fn at_destination(&mut self, work: &MoveWork) -> Result<(), Report> {
        run_work(&mut self.destination, work)
    }

    fn clean_up(&mut self) -> Result<(), Report> {
        self.at_source(&MoveWork::CleanUp(self.relocation))?;
        self.at_destination(&MoveWork::CleanUp(self.relocation))
    }

    fn make_slot(&mut self) -> Result<(), Report> {
        let old: Vec<String> = answer(&mut self.source, &MoveWork::OldTransactions)?;
        if !old.is_empty() {
            let source = self.relocation.source;
            (self.report_progress)(&format!(
                "waits for transactions of node {source}: {}",
                old.join("; ")
            ))?;
        }
        self.at_source(&MoveWork::MakeSlot(self.relocation))?;
        (self.report_progress)("")
    }

    /// Describes the blockers of the cutover in one line; `None` if there are none, or the nodes cannot be asked.
    fn holders_of_locks(&mut self) -> Option<String> {
        let work = MoveWork::HoldersOfLocks(self.relocation);
        let both = [
            (self.relocation.source, &mut self.source),
            (self.relocation.destination, &mut self.destination),
        ];
        let mut lines = Vec::new();
        for (node, session) in both {
            let holders: Vec<String> = answer(session, &work).unwrap_or_default();
            lines.extend(holders.into_iter().map(|holder| format!("node {node}: {holder}")));
        }
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    fn copy(&mut self) -> Result<(), Report> {
        let work = to_json(&MoveWork::Copy(self.relocation))?;
        let sql = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT shardman.move_work($1); COMMIT";
        self.destination.ask(RemoteQuery::new(sql, &[&work])).map(drop)
    }

    fn changes(&mut self) -> SlotChanges<'_> {
        let relocation = self.relocation;
        SlotChanges { destination: &mut self.destination, relocation, is_last: false }
    }

    /// Returns without a cutover if a promotion has taken the partition from the source.
    fn catch_up_and_cut_over(&mut self) -> Result<(), Report> {
        let mut last_try = Instant::now();
        let mut last_logged = None;
        let mut timeout_ms = FIRST_LOCK_TIMEOUT_MS;
        loop {
            pg::worker::reread_settings();
            self.changes().catch_up(SMALL_LAG)?;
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
        let name: String = answer(&mut self.destination, &MoveWork::NameStream(self.relocation))?;
        self.at_source(&MoveWork::OpenStream { name: name.clone() })?;
        self.at_source(&MoveWork::KeepChanges { name: name.clone() })?;
        self.changes().catch_up(FEW_CHANGES)?;
        // The destination may wait for a schema change that waits for the source. No detector knows
        // that the two sessions belong together.
        let lock_timeout = MOVE_FINAL_CATCH_UP_TIMEOUT.as_millis() as u64;
        self.destination.ask(RemoteQuery::new("SET lock_timeout = $1", &[&lock_timeout]))?;
        self.source.ask("BEGIN")?;
        let handed_over = self.hand_over(timeout_ms, name);
        if handed_over.is_err() {
            // A session that is lost has rolled back.
            self.source.ask("ROLLBACK").ok();
        }
        handed_over.and(self.destination.ask("SET lock_timeout = 0"))?;
        let (relocation, decisions) =
            (self.relocation, answer(&mut self.source, &MoveWork::Decisions)?);
        self.at_destination(&MoveWork::Complete { relocation, decisions })?;
        everywhere(MoveCommand::Forget(self.relocation))
    }

    /// Applies the last changes and starts streaming, in the source's open transaction, which blocks writers.
    fn hand_over(&mut self, timeout_ms: u32, name: String) -> Result<(), Report> {
        let relocation = self.relocation;
        let since: Lsn = answer(&mut self.source, &MoveWork::Hold { relocation, timeout_ms })?;
        self.changes().drain()?;
        self.at_source(&MoveWork::AddToStream { relocation, name })?;
        // This comes last because the source's rollback does not undo it, and a retry needs the copies.
        self.at_destination(&MoveWork::Adopt { relocation, since })?;
        self.source.ask("COMMIT").map(drop)
    }

    /// Runs the cutover, unless a promotion has taken the partition from the source. Users wait from the first lock to
    /// the end of this transaction, so as much as possible is done before it.
    fn cut_over(&mut self, timeout_ms: u32) -> Result<(), Report> {
        let relocation = self.relocation;
        let timer = in_transaction(|| {
            lock_ddl()?;
            // A promotion may have held the DDL lock until now.
            if has_left_source(&relocation)? {
                return Ok(None);
            }
            let others = all_others()?;
            hold_off_failover()?;
            let everywhere = |command: MoveCommand| {
                let for_others = NodeCommand::Move(command.clone());
                peers::send_several_while(&others, &[&for_others], || cutover::apply(&command))
            };
            everywhere(MoveCommand::GetReady(relocation))?;
            self.changes().catch_up(FEW_CHANGES)?;
            let mut timer = CutoverTimer::begin();
            lock_partition(relocation, timeout_ms)?;
            timer.end_phase("locks");
            self.changes().drain()?;
            timer.end_phase("last changes");
            everywhere(MoveCommand::Switch(relocation))?;
            timer.end_phase("tables");
            Ok(Some(timer))
        })?;
        let Some(timer) = timer else { return Ok(()) };
        let Relocation { group, partition, destination, .. } = relocation;
        log!(
            "shardman: partition {partition} of group {group} has moved to node {destination}; {}",
            timer.end("commit")
        );
        Ok(())
    }
}

/// The changes in the source's slot, which the destination fetches and applies.
struct SlotChanges<'a> {
    destination: &'a mut AutonomousConnection,
    relocation: Relocation,
    /// Whether writers are blocked.
    is_last: bool,
}

impl SlotChanges<'_> {
    /// Applies all remaining changes. Writers must be blocked.
    fn drain(mut self) -> Result<(), Report> {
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

/// Makes the cutover an intent in the metadata log, without a change of its own, so that a failover waits for it.
/// A failover of this node could otherwise overrule a committed cutover, whose dropped tables would stay dropped.
fn hold_off_failover() -> Result<(), Report> {
    if replica_levels::levels()?.is_empty() {
        return Ok(());
    }
    schema_change::note_other_work();
    let nothing = NodeCommand::Provide { objects: Vec::new(), is_decided: false };
    schema_change::send_to_all_while(&nothing, || Ok(()))
}

/// The node that has the partition now. Needs a transaction.
fn node_of(relocation: &Relocation) -> Result<NodeId, Report> {
    forget_registry();
    let registry = registry()?;
    let placement = registry.placement(relocation.group).unwrap_or_default();
    let at = placement.get(usize::from(relocation.partition.0)).copied();
    at.ok_or_else(|| group_is_gone(relocation.group))
}

fn has_left_source(relocation: &Relocation) -> Result<bool, Report> {
    Ok(node_of(relocation)? != relocation.source)
}

/// Locks a partition on its two nodes until the transaction ends. The destination first: a statement
/// that was begun there holds its lock on the parent while it waits for the source's leaf.
pub fn lock_partition(relocation: Relocation, timeout_ms: u32) -> Result<(), Report> {
    let (me, lock) = (my_identity()?.node_id, MoveCommand::Lock { relocation, timeout_ms });
    [relocation.destination, relocation.source].into_iter().try_for_each(|node| match node == me {
        true => cutover::apply(&lock),
        false => peers::send_command(&[node], &NodeCommand::Move(lock.clone())),
    })
}

/// The other nodes with the schema; a transient error if one is down. A cutover is not in the metadata log, so a node
/// that missed it would never learn where the partition is.
fn all_others() -> Result<Vec<NodeId>, Report> {
    schema_change::need_every_member()?;
    let (me, registry) = (my_identity()?.node_id, registry()?);
    let with_schema = registry.members().iter().filter(|it| it.is_active || it.is_down);
    Ok(with_schema.map(|it| it.id).filter(|id| *id != me).collect())
}

fn open(member: &Member) -> Result<AutonomousConnection, Report> {
    let mut connection =
        in_transaction(|| AutonomousConnection::to_member(member, None)?.if_recognised(member))?;
    // The connection check ends the work of a driver that has died.
    connection
        .ask("SET client_connection_check_interval = '1s'; SET shardman.global_snapshot = off")?;
    Ok(connection)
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

/// Undoes a move or replica build on those of its two nodes that are `active`. The others clean up when they return.
pub fn abandon(relocation: Relocation, active: &[NodeId]) -> Result<(), Report> {
    for node in [relocation.source, relocation.destination] {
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

/// Runs a step of a move on the node of `session`.
pub fn run_work(session: &mut AutonomousConnection, work: &MoveWork) -> Result<(), Report> {
    session.call("move_work", &[&to_json(work)?]).map(drop)
}

fn answer<T: DeserializeOwned>(
    session: &mut AutonomousConnection,
    work: &MoveWork,
) -> Result<T, Report> {
    session.call("move_work", &[&to_json(work)?])?.json()
}
