//! Rebuilds a table with another distribution while it is in use.

use std::time::Instant;

use cluster::jobs::{Job, JobKind, JobStatus, Present, Redistribution};
use cluster::rebalance::{CatchUpGoal, CaughtUp};
use cluster::redistribution::ReplicaWait;
use pg::{Report, transaction};
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use crate::ddl::{ForeignKey, Online, watch_here};
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::{RunningTask, is_transient};
use crate::node::identity::my_identity;
use crate::timeouts::{JOB_LOG_WAIT_TIMEOUT, REDISTRIBUTION_REPLICA_POLL_INTERVAL};
use crate::transfer::ChangeSource;

const WATCH: &str = "watch";
const COPY: &str = "copy";

/// The job that redistributes a table.
pub struct Redistribute(pub Redistribution);

/// The job's saved state.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    /// The new tables are made.
    #[default]
    Making,
    /// Rows are copied; changes are captured, or are about to be.
    Copying { shape: String },
    /// The captured changes are applied, and the cutover follows. Then the foreign `keys` are validated.
    Switching { shape: String, keys: Vec<ForeignKey> },
}

impl Kind for Redistribute {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let job = driving.job().clone();
        let online = Online::of(&job, &self.0);
        let state = driving.state()?;
        // An earlier attempt may have come as far as its commit.
        let is_over = matches!(state, State::Switching { .. })
            && transaction::in_transaction(|| online.is_over())?;
        if !is_over {
            self.check_node()?;
        }
        match state {
            State::Making => {
                driving.wait_for_older_jobs()?;
                let shape = transaction::in_transaction(|| online.make())?;
                driving.save(&State::Copying { shape })?;
            }
            State::Copying { shape } => {
                // After a failover there is no point in waiting for the node.
                let check = || transaction::in_transaction(|| online.check_shape(&shape));
                check()?;
                if matches!(self.0.table, Present::Sharded(_)) {
                    driving.run_on_members_checking(WATCH, check)?;
                }
                driving.set_message("copies rows")?;
                match transaction::in_transaction(|| online.is_local())? {
                    true => driving.run_on_members_checking(COPY, check)?,
                    false => online.copy()?,
                }
                transaction::in_transaction(|| online.analyze())?;
                let keys = transaction::in_transaction(|| online.foreign_keys())?;
                driving.save(&State::Switching { shape, keys })?;
            }
            State::Switching { shape, keys } => {
                let mut are_replicas_coming = true;
                if !is_over {
                    transaction::in_transaction(|| online.check_shape(&shape))?;
                    are_replicas_coming =
                        self.wait_until_in_sync(driving, &online, Some(&shape))?;
                    if driving.ending().is_some() {
                        return Ok(Next::Again);
                    }
                    wait_for_replicas(driving, &online)?;
                    CapturedKeys { driving, online: &online }
                        .catch_up(CatchUpGoal::ShortRound)
                        .map_err(|report| cause_of(report, &online, &shape))?;
                    let since = transaction::in_transaction(|| online.switch(&shape, &keys))?;
                    let (waited, table) = (since.elapsed().as_millis(), &self.0.relation);
                    log!("shardman: others waited {waited} ms for table {table} to be switched");
                }
                keys.iter().try_for_each(ForeignKey::validate)?;
                // The cutover drops replicas that cannot follow one of its statements.
                let has_replicas =
                    are_replicas_coming && self.wait_until_in_sync(driving, &online, None)?;
                return Ok(Next::Finished(match has_replicas {
                    true => String::new(),
                    false => format!(
                        "table {} lacks replicas that could not be made; see shardman.replicas and shardman.cmd_log",
                        self.0.relation
                    ),
                }));
            }
        }
        Ok(Next::Again)
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let job = driving.job().clone();
        let online = Online::of(&job, &self.0);
        transaction::in_transaction(|| online.clean_up())?;
        let mut message = job.message.clone();
        if let State::Switching { keys, .. } = driving.state()? {
            for key in keys {
                match key.validate() {
                    // Rows were lost, for instance, which no further attempt mends.
                    Err(report) if !is_transient(&report) => {
                        message = format!(
                            "could not validate {key}, which stays NOT VALID: {}; {message}",
                            report.message
                        );
                    }
                    validated => validated?,
                }
            }
        }
        Ok(Next::Finished(message))
    }

    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        match tasking.what.as_str() {
            WATCH => watch_here(tasking),
            COPY => transaction::in_transaction(|| Online::of(&tasking.job, &self.0).copy_here())
                .map(|()| "copied".to_owned()),
            _ => Err(tasking.unknown()),
        }
    }
}

/// The error to report for a failed catch-up. Partitions that have failed over record no changes, so the new table may
/// keep a unique value that another row has taken since.
fn cause_of(report: Report, online: &Online<'_>, shape: &str) -> Report {
    if report.code != PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION {
        return report;
    }
    transaction::in_transaction(|| online.check_shape(shape)).err().unwrap_or(report)
}

/// Waits for the running jobs that build replicas of the tables, so that none is left half built.
fn wait_for_replicas(driving: &mut JobDriver, online: &Online<'_>) -> Result<(), Report> {
    let groups = transaction::in_transaction(|| online.groups())?;
    loop {
        let making = driving.metadata().jobs().all().find(|job| {
            let is_ours =
                matches!(&job.kind, JobKind::CreateReplica { group, .. } if groups.contains(group));
            is_ours && makes_replica(job)
        });
        let Some(job) = making.map(|job| job.id) else { return Ok(()) };
        let message = format!("waits for job {job}, which makes a replica");
        driving.wait_with_message(&message, JOB_LOG_WAIT_TIMEOUT)?;
    }
}

fn makes_replica(job: &Job) -> bool {
    matches!(job.kind, JobKind::CreateReplica { .. })
        && job.status == JobStatus::InProgress
        && job.driver.is_some()
}

impl Redistribute {
    /// Fails if this node drives the job only because the node with the ordinary table is down.
    fn check_node(&self) -> Result<(), Report> {
        let me = my_identity()?.node_id;
        let Some(node) = self.0.node().filter(|node| *node != me) else { return Ok(()) };
        let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        Err(Report::new(code, format!("node {node}, which has to copy the rows, went down"))
            .hint("Try again when shardman.nodes shows the node as active."))
    }

    /// Waits until the new tables have their replicas. False if some cannot be made, or the job is
    /// canceled. Before the cutover the old tables have to keep their `shape`.
    fn wait_until_in_sync(
        &self,
        driving: &mut JobDriver,
        online: &Online<'_>,
        shape: Option<&str>,
    ) -> Result<bool, Report> {
        // An ordinary table has no replicas to lose.
        if matches!(self.0.table, Present::Ordinary(..)) {
            return Ok(true);
        }
        let (mut wait, mut counted) = (ReplicaWait::default(), Instant::now());
        loop {
            let missing = transaction::in_transaction(|| {
                shape.map_or(Ok(()), |shape| online.check_shape(shape))?;
                online.missing_replicas(shape.is_none())
            })?;
            if missing == 0 {
                return driving.set_message("").map(|()| true);
            }
            let is_one_being_made = driving.metadata().jobs().all().any(makes_replica);
            let elapsed = std::mem::replace(&mut counted, Instant::now()).elapsed();
            if driving.ending().is_some() || !wait.goes_on(missing, is_one_being_made, elapsed) {
                return Ok(false);
            }
            driving
                .set_message(&format!("waits for replicas of the new table: {missing} missing"))?;
            driving.wait_for_log(REDISTRIBUTION_REPLICA_POLL_INTERVAL)?;
        }
    }
}

/// The changes whose keys the triggers have recorded.
struct CapturedKeys<'a> {
    driving: &'a mut JobDriver,
    online: &'a Online<'a>,
}

impl ChangeSource for CapturedKeys<'_> {
    fn apply_round(&mut self) -> Result<CaughtUp, Report> {
        Ok(CaughtUp { changes: self.online.catch_up()? as u64, ..CaughtUp::default() })
    }

    fn between_rounds(&mut self, last: &CaughtUp) -> Result<(), Report> {
        self.driving.set_message(&format!("copies what has changed since: {} rows", last.changes))
    }
}
