//! A node's task.

use std::cell::Cell;
use std::time::Instant;

use cluster::jobs::{Job, JobCommand, JobId, TaskStatus};
use cluster::{LogIndex, NodeId};
use pg::wait::WaitEvent;
use pg::{Report, transaction, wait};
use pgrx::prelude::*;

use super::kind::KindOf;
use super::{errors, log};
use crate::node::identity::my_identity;
use crate::node::log_client::ask_log;
use crate::timeouts::{
    JOB_LOG_WAIT_TIMEOUT, JOB_MAX_RETRY_INTERVAL, JOB_RETRY_INTERVAL, TASK_PROGRESS_INTERVAL,
};

/// The task that this node is running for a job.
pub struct RunningTask {
    /// The job as of the start of the task.
    pub job: Job,
    /// This node.
    pub me: NodeId,
    /// The name of the task, which the job's kind interprets.
    pub what: String,
    reported: Cell<Option<Instant>>,
}

/// Does this node's task of a round, unless it is over.
pub fn run(id: JobId, round: u64, kind_of: KindOf) -> Result<(), Report> {
    let me = my_identity()?.node_id;
    let Some(tasking) = RunningTask::take(id, round, me)? else { return Ok(()) };
    let kind = kind_of(&tasking.job.kind);
    tasking.report(TaskStatus::InProgress, String::new())?;
    let mut pause = JOB_RETRY_INTERVAL;
    loop {
        let report = match transaction::catching_errors(|| kind.task(&tasking)) {
            Ok(detail) => return tasking.report(TaskStatus::Done, detail),
            Err(report) => report,
        };
        let line = errors::line(&report);
        log!("shardman: job {id}: {line}");
        if !errors::is_transient(&report) {
            return tasking.report(TaskStatus::Failed, line);
        }
        tasking.report(TaskStatus::InProgress, line)?;
        wait::pause(WaitEvent::Job, pause);
        pg::worker::reread_settings();
        pause = (pause * 2).min(JOB_MAX_RETRY_INTERVAL);
    }
}

impl RunningTask {
    fn take(id: JobId, round: u64, me: NodeId) -> Result<Option<Self>, Report> {
        let (_, metadata) = ask_log(LogIndex(0), JOB_LOG_WAIT_TIMEOUT)?;
        let Some(job) = metadata.jobs().get(id).filter(|job| job.round == round) else {
            return Ok(None);
        };
        let Some(task) = job.tasks.get(&me).filter(|task| !task.status.is_over()) else {
            return Ok(None);
        };
        let (job, what) = (job.clone(), task.what.clone());
        Ok(Some(RunningTask { job, me, what, reported: Cell::new(None) }))
    }

    /// Reports the task's progress, at a limited rate. Fails if the task was withdrawn; it must then end.
    pub fn note(&self, detail: impl FnOnce() -> String) -> Result<(), Report> {
        if self.reported.get().is_some_and(|at| at.elapsed() < TASK_PROGRESS_INTERVAL) {
            return Ok(());
        }
        self.report(TaskStatus::InProgress, detail())
    }

    /// The error for a task that the kind does not have.
    pub fn unknown(&self) -> Report {
        let code = PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION;
        Report::new(code, format!("unknown task \"{}\" of job {}", self.what, self.job.id))
            .hint("All nodes must run the same version of shardman.")
    }

    fn report(&self, status: TaskStatus, detail: String) -> Result<(), Report> {
        self.reported.set(Some(Instant::now()));
        let (job, round, node) = (self.job.id, self.job.round, self.me);
        log::change(JobCommand::Report { job, round, node, status, detail }).map(drop)
    }
}
