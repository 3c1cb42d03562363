//! A driver's view of its job.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::jobs::{self, Ending, Job, JobAnswer, JobCommand, JobId, TaskStatus};
use cluster::metadata::{Metadata, NodeState};
use cluster::{LogIndex, NodeId};
use pg::json::to_json;
use pg::wait::WaitEvent;
use pg::{Report, transaction, wait, worker};
use pgrx::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::kind::{KindOf, Next};
use super::order::{older_job, waits_for};
use super::{errors, log};
use crate::node::log_client::{ask_log, local_metadata};
use crate::timeouts::{JOB_LOG_WAIT_TIMEOUT, JOB_MAX_RETRY_INTERVAL, JOB_RETRY_INTERVAL};

/// A job that this worker drives, with the metadata that it has read last.
pub struct JobDriver {
    job: Job,
    metadata: Metadata,
    index: LogIndex,
}

/// Drives a job to its end, or until the log has given it to another driver.
pub fn drive(id: JobId, attempt: u64, kind_of: KindOf) -> Result<(), Report> {
    let Some(mut driving) = JobDriver::take(id, attempt)? else { return Ok(()) };
    let kind = kind_of(&driving.job.kind);
    let mut pause = JOB_RETRY_INTERVAL;
    loop {
        if !driving.refresh(LogIndex(0), Duration::ZERO)? {
            return Ok(());
        }
        let is_ending = driving.job.ending.is_some();
        let done = transaction::catching_errors(|| match is_ending {
            true => kind.clean_up(&mut driving),
            false => kind.step(&mut driving),
        });
        match done {
            Ok(Next::Again) => pause = JOB_RETRY_INTERVAL,
            Ok(Next::Finished(left_out)) => {
                let at = log::now();
                return driving.propose(JobCommand::Finish { job: id, attempt, left_out, at });
            }
            Err(report) => {
                let message = errors::line(&report);
                // Another driver has taken the job over.
                if !driving.refresh(LogIndex(0), Duration::ZERO)? {
                    return Ok(());
                }
                log!("shardman: job {id}: {message}");
                if is_ending || errors::is_transient(&report) {
                    // During cleanup the message keeps the reason of the failure.
                    if !is_ending {
                        let state = driving.job.state.clone();
                        driving.save_with_message(state, message)?;
                    }
                    wait::pause(WaitEvent::Job, pause);
                    pause = (pause * 2).min(JOB_MAX_RETRY_INTERVAL);
                } else {
                    driving.propose(JobCommand::Fail { job: id, attempt, message })?;
                    pause = JOB_RETRY_INTERVAL;
                }
            }
        }
    }
}

impl JobDriver {
    /// Waits until this node has applied the claim of `attempt`. `None` if the job is gone or was claimed again.
    fn take(id: JobId, attempt: u64) -> Result<Option<Self>, Report> {
        let mut index = LogIndex(0);
        loop {
            let (at, metadata) = ask_log(index, JOB_LOG_WAIT_TIMEOUT)?;
            index = at;
            match metadata.jobs().get(id) {
                None => return Ok(None),
                Some(job) if job.attempt > attempt => return Ok(None),
                Some(job) if job.attempt == attempt => {
                    let job = job.clone();
                    return Ok(Some(JobDriver { job, metadata, index }));
                }
                Some(_) => {}
            }
        }
    }

    /// Reads the metadata again. Returns false if the job has ended or has another driver.
    fn refresh(&mut self, beyond: LogIndex, timeout: Duration) -> Result<bool, Report> {
        (self.index, self.metadata) = ask_log(beyond, timeout)?;
        worker::reread_settings();
        let Some(job) = self.metadata.jobs().get(self.job.id) else { return Ok(false) };
        let is_ours = job.attempt == self.job.attempt && !job.status.is_over();
        // With its successor's attempt, this driver would pass the next check, and the log would take its commands.
        if is_ours {
            self.job = job.clone();
        }
        Ok(is_ours)
    }

    /// Waits for a new entry of the log, at most for `timeout`. Fails if the job has another driver by then.
    pub fn wait_for_log(&mut self, timeout: Duration) -> Result<(), Report> {
        match self.refresh(self.index, timeout)? {
            true => Ok(()),
            false => Err(log::refused(jobs::JobRefusal::Outdated { id: self.job.id })),
        }
    }

    /// The job as of the last read of the metadata.
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// The metadata as it was last read.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Active nodes, in ascending order.
    pub fn active_nodes(&self) -> Vec<NodeId> {
        let nodes = self.metadata.nodes().filter(|node| node.state == NodeState::Active);
        nodes.map(|node| node.id).collect()
    }

    /// Why the job is being cleaned up, if it has failed or was canceled.
    pub fn ending(&self) -> Option<Ending> {
        self.job.ending
    }

    /// Waits until no older job works on the same tables. Usually the launcher has waited already, but it may have
    /// checked before it knew of a new table.
    pub fn wait_for_older_jobs(&mut self) -> Result<(), Report> {
        loop {
            let jobs = self.metadata.jobs();
            let Some(older) = transaction::in_transaction(|| older_job(&self.job, jobs))? else {
                return self.set_message("");
            };
            self.wait_with_message(&waits_for(older, jobs), JOB_LOG_WAIT_TIMEOUT)?;
        }
    }

    /// One turn of a loop that waits for the log. Setting a new message reads the metadata, which may then hold what is
    /// awaited, so that turn does not wait.
    pub fn wait_with_message(&mut self, message: &str, timeout: Duration) -> Result<(), Report> {
        match self.job.message == message {
            true => self.wait_for_log(timeout),
            false => self.set_message(message),
        }
    }

    /// Sets the message that shows users what the job waits for. An empty one clears it.
    pub fn set_message(&mut self, message: &str) -> Result<(), Report> {
        if self.job.message == message {
            return Ok(());
        }
        self.save_with_message(self.job.state.clone(), message.to_owned())
    }

    /// The job's saved state, or the default if none has been saved.
    pub fn state<S: DeserializeOwned + Default>(&self) -> Result<S, Report> {
        if self.job.state.is_empty() {
            return Ok(S::default());
        }
        serde_json::from_str(&self.job.state).map_err(|error| {
            let code = PgSqlErrorCode::ERRCODE_DATA_CORRUPTED;
            Report::new(code, format!("could not read the state of job {}", self.job.id))
                .hint("Check that all nodes run compatible versions of shardman.")
                .detail(error.to_string())
        })
    }

    /// Saves the job's state. Fails if the job has another driver by now; this one must then stop.
    pub fn save(&mut self, state: &impl Serialize) -> Result<(), Report> {
        self.save_with_message(to_json(state)?, String::new())
    }

    /// Forgets the saved state, and keeps the message.
    pub fn forget_state(&mut self) -> Result<(), Report> {
        self.save_with_message(String::new(), self.job.message.clone())
    }

    fn save_with_message(&mut self, state: String, message: String) -> Result<(), Report> {
        let Job { id: job, attempt, .. } = self.job;
        self.propose(JobCommand::Save { job, attempt, state, message })
    }

    /// Has nodes do tasks, all at the same time, and waits until all have done
    /// them; goes on with the same tasks if an earlier attempt has given them.
    /// A task that failed is an error. Nodes that leave the cluster meanwhile
    /// are not waited for.
    pub fn run_tasks(&mut self, tasks: BTreeMap<NodeId, String>) -> Result<(), Report> {
        self.run_tasks_checking(tasks, || Ok(()))
    }

    fn run_tasks_checking(
        &mut self,
        tasks: BTreeMap<NodeId, String>,
        check: impl Fn() -> Result<(), Report>,
    ) -> Result<(), Report> {
        let given = self.job.tasks.iter().map(|(node, task)| (*node, task.what.clone()));
        let is_failed = |job: &Job| job.tasks.values().any(|it| it.status == TaskStatus::Failed);
        if given.collect::<BTreeMap<_, _>>() != tasks || is_failed(&self.job) {
            let Job { id: job, attempt, .. } = self.job;
            self.propose(JobCommand::Assign { job, attempt, tasks })?;
        }
        while self
            .job
            .tasks
            .iter()
            .any(|(node, task)| !task.status.is_over() && self.metadata.node(*node).is_some())
        {
            if self.metadata.nodes().any(|node| node.state == NodeState::Down) {
                check()?;
            }
            self.wait_for_log(JOB_LOG_WAIT_TIMEOUT)?;
        }
        let failed = self.job.tasks.iter().find(|(_, task)| task.status == TaskStatus::Failed);
        let Some((node, task)) = failed else { return Ok(()) };
        let mut report = errors::from_line(&task.detail);
        let name = self.metadata.node(*node).map(|node| node.name.clone());
        let name = name.unwrap_or_else(|| format!("node {node}"));
        report.message = format!("{name}: {}", report.message);
        Err(report)
    }

    /// Runs a task on all active nodes and waits for them.
    pub fn run_everywhere(&mut self, what: &str) -> Result<(), Report> {
        let nodes = self.active_nodes();
        self.run_tasks(nodes.into_iter().map(|node| (node, what.to_owned())).collect())
    }

    /// Like [`Self::run_everywhere`], for a cleanup that a returning node does by itself. Fails with a transient error if
    /// a node goes down meanwhile, so that the next attempt leaves it out.
    pub fn clean_up_everywhere(&mut self, what: &str) -> Result<(), Report> {
        let nodes = self.active_nodes();
        let tasks = nodes.iter().map(|node| (*node, what.to_owned())).collect();
        self.run_tasks_checking(tasks, || {
            let metadata = local_metadata()?;
            let mut down = metadata.nodes().filter(|node| node.state == NodeState::Down);
            let Some(lost) = down.find(|node| nodes.contains(&node.id)) else { return Ok(()) };
            let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
            Err(Report::new(code, format!("node {} went down during the cleanup", lost.id))
                .hint("The job tries again without that node."))
        })
    }

    /// Runs a task on all nodes with the schema. Waits for those that are down, which would not catch up by themselves.
    pub fn run_on_members(&mut self, what: &str) -> Result<(), Report> {
        self.run_on_members_checking(what, || Ok(()))
    }

    /// Like [`Self::run_on_members`], but repeats `check` while a node is down, and gives up with its error.
    pub fn run_on_members_checking(
        &mut self,
        what: &str,
        check: impl Fn() -> Result<(), Report>,
    ) -> Result<(), Report> {
        let members = self.metadata.nodes().filter(|node| node.state.holds_schema());
        self.run_tasks_checking(members.map(|node| (node.id, what.to_owned())).collect(), check)
    }

    /// The members that were down, or had not joined, when the last tasks were given.
    pub fn members_without_task(&self) -> impl Iterator<Item = NodeId> {
        let members = self.metadata.nodes().filter(|node| node.state.holds_schema());
        members.map(|node| node.id).filter(|node| !self.job.tasks.contains_key(node))
    }

    /// Proposes a change and waits until it is seen here.
    fn propose(&mut self, command: JobCommand) -> Result<(), Report> {
        let proposed = log::propose(command)?;
        let answer = proposed.answer.map_err(log::refused)?;
        while self.index < proposed.index {
            self.refresh(self.index, JOB_LOG_WAIT_TIMEOUT)?;
        }
        if let Some(JobAnswer::Assigned { round }) = answer
            && round != self.job.round
        {
            return Err(log::refused(jobs::JobRefusal::Outdated { id: self.job.id }));
        }
        Ok(())
    }
}
