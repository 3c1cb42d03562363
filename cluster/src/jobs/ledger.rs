//! All jobs, and how commands change them.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    Ending, Goal, Job, JobAnswer, JobCommand, JobId, JobKind, JobRefusal, JobStatus, Present,
    Redistribution, Task, TaskStatus,
};
use crate::log_limits::LogLimits;
use crate::{NodeId, TableId};

/// The part of the metadata that is about jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jobs {
    jobs: BTreeMap<JobId, Job>,
    last_id: u64,
    /// The tablespaces that a job created on every node. Dropping one of them is a job, too.
    tablespaces: BTreeSet<String>,
}

type Answer = Result<Option<JobAnswer>, JobRefusal>;

/// Stops a job's driver. The next one only cleans up.
fn cancel(job: &mut Job) {
    if job.ending.is_none() {
        job.ending = Some(Ending::Canceled);
        job.status = JobStatus::InProgress;
        job.attempt += 1;
        job.driver = None;
        job.void_tasks();
    }
}

fn submitted(id: JobId, key: String, kind: JobKind, owner: String, home: NodeId, at: i64) -> Job {
    Job {
        id,
        key,
        kind,
        owner,
        home,
        status: JobStatus::Waiting,
        ending: None,
        message: String::new(),
        driver: None,
        attempt: 0,
        state: String::new(),
        round: 0,
        tasks: BTreeMap::new(),
        submitted_at: at,
        started_at: None,
        ended_at: None,
    }
}

impl Jobs {
    /// All jobs that are remembered, by id.
    pub fn all(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    /// One job.
    pub fn get(&self, id: JobId) -> Option<&Job> {
        self.jobs.get(&id)
    }

    /// Whether a job is over, also one that is not remembered. One that has yet to be submitted is not.
    pub fn has_ended(&self, id: JobId) -> bool {
        (1..=self.last_id).contains(&id.0) && self.get(id).is_none_or(|job| job.status.is_over())
    }

    /// Counts the jobs up to one that a database knows as ended, as far as this copy of the log lacks them.
    pub(crate) fn advance_past(&mut self, job: JobId) {
        self.last_id = self.last_id.max(job.0);
    }

    /// Enters a redistribution that is newer than this copy of the log, to be canceled. Its id is all that it needs to
    /// drop its new tables, so it names no table.
    pub(crate) fn cancel_unknown_redistribution(&mut self, id: JobId, owner: &str, home: NodeId) {
        if id.0 > self.last_id {
            let wanted =
                Redistribution::new(Present::Sharded(TableId(0)), String::new(), Goal::Sharded);
            let kind = JobKind::Redistribute(wanted);
            let job = submitted(id, format!("restored {id}"), kind, owner.to_owned(), home, 0);
            self.jobs.insert(id, Job { ending: Some(Ending::Canceled), ..job });
            self.advance_past(id);
        }
    }

    /// Cancels the jobs that must not continue from a copy of the log that may be older than the databases. They may
    /// have ended or begun again since, and their names may mean other objects by now.
    pub(crate) fn cancel_unrepeatable(&mut self) {
        let is_unrepeatable = |kind: &JobKind| {
            matches!(
                kind,
                JobKind::CreateIndex(_)
                    | JobKind::DropIndex { .. }
                    | JobKind::DropTablespace { .. }
                    | JobKind::DistributeTable { .. }
                    | JobKind::Redistribute(_)
                    | JobKind::RemoveNode { .. }
            )
        };
        self.jobs
            .values_mut()
            .filter(|job| !job.status.is_over() && is_unrepeatable(&job.kind))
            .for_each(cancel);
    }

    /// Whether a tablespace was made on every node by a job.
    pub fn has_tablespace(&self, name: &str) -> bool {
        self.tablespaces.contains(name)
    }

    /// Applies one committed command. A refusal leaves the state as it was.
    pub fn apply(&mut self, command: JobCommand, limits: &LogLimits) -> Answer {
        match command {
            JobCommand::Submit { key, kind, owner, home, at } => {
                if let Some(job) = self.jobs.values().find(|job| job.key == key) {
                    return Ok(Some(JobAnswer::Submitted { id: job.id }));
                }
                self.last_id += 1;
                let id = JobId(self.last_id);
                let job = submitted(id, key, kind, owner, home, at);
                self.jobs.insert(id, job);
                Ok(Some(JobAnswer::Submitted { id }))
            }
            JobCommand::Claim { job, node, after, at } => {
                let job = self.live(job)?;
                if job.attempt != after {
                    return Err(JobRefusal::Outdated { id: job.id });
                }
                job.attempt += 1;
                job.driver = Some(node);
                job.status = JobStatus::InProgress;
                job.started_at.get_or_insert(at);
                Ok(Some(JobAnswer::Claimed { attempt: job.attempt }))
            }
            JobCommand::Save { job, attempt, state, message } => {
                let job = self.driven(job, attempt)?;
                job.state = state;
                job.message = message;
                Ok(None)
            }
            JobCommand::Assign { job, attempt, tasks } => {
                let job = self.driven(job, attempt)?;
                job.round += 1;
                let task = |what| Task { what, status: TaskStatus::Waiting, detail: String::new() };
                job.tasks = tasks.into_iter().map(|(node, what)| (node, task(what))).collect();
                Ok(Some(JobAnswer::Assigned { round: job.round }))
            }
            JobCommand::Report { job, round, node, status, detail } => {
                let job = self.live(job)?;
                let outdated = JobRefusal::Outdated { id: job.id };
                if job.round != round {
                    return Err(outdated);
                }
                let task = job.tasks.get_mut(&node).filter(|task| !task.status.is_over());
                let task = task.ok_or(outdated)?;
                task.status = status;
                task.detail = detail;
                Ok(None)
            }
            JobCommand::Fail { job, attempt, message } => {
                let job = self.driven(job, attempt)?;
                // One that was canceled stays canceled.
                job.ending.get_or_insert(Ending::Failed);
                job.message = message;
                job.void_tasks();
                Ok(None)
            }
            JobCommand::Finish { job, attempt, left_out, at } => {
                let job = self.driven(job, attempt)?;
                job.status = match job.ending {
                    Some(Ending::Failed) => JobStatus::Failed,
                    Some(Ending::Canceled) => JobStatus::Canceled,
                    None if left_out.is_empty() => JobStatus::Success,
                    None => JobStatus::Done,
                };
                if !left_out.is_empty() || job.status == JobStatus::Success {
                    job.message = left_out;
                }
                job.driver = None;
                job.ended_at = Some(at);
                let (kind, status) = (job.kind.clone(), job.status);
                self.record_effect(&kind, status);
                self.forget_old(limits.ended_jobs);
                Ok(None)
            }
            JobCommand::Cancel { job, at } => {
                let job = self.live(job)?;
                if job.status == JobStatus::Waiting && job.started_at.is_none() {
                    job.status = JobStatus::Canceled;
                    job.ended_at = Some(at);
                    return Ok(None);
                }
                cancel(job);
                Ok(None)
            }
            JobCommand::Resume { job } => {
                let job = self.known(job)?;
                if !job.status.is_over() || job.status == JobStatus::Success {
                    return Err(JobRefusal::NotResumable { id: job.id, status: job.status });
                }
                job.status = JobStatus::Waiting;
                job.ending = None;
                job.message = String::new();
                job.driver = None;
                // Whatever it had made is gone again.
                job.state = String::new();
                job.attempt += 1;
                job.void_tasks();
                job.tasks.clear();
                job.ended_at = None;
                Ok(None)
            }
        }
    }

    fn known(&mut self, id: JobId) -> Result<&mut Job, JobRefusal> {
        self.jobs.get_mut(&id).ok_or(JobRefusal::Unknown { id })
    }

    fn live(&mut self, id: JobId) -> Result<&mut Job, JobRefusal> {
        let job = self.known(id)?;
        if job.status.is_over() {
            return Err(JobRefusal::Over { id, status: job.status });
        }
        Ok(job)
    }

    /// The job, if `attempt` is the one that drives it.
    fn driven(&mut self, id: JobId, attempt: u64) -> Result<&mut Job, JobRefusal> {
        let job = self.live(id)?;
        if job.attempt != attempt || job.driver.is_none() {
            return Err(JobRefusal::Outdated { id });
        }
        Ok(job)
    }

    fn record_effect(&mut self, kind: &JobKind, status: JobStatus) {
        if status != JobStatus::Success {
            return;
        }
        match kind {
            JobKind::CreateTablespace { name, .. } => {
                self.tablespaces.insert(name.clone());
            }
            JobKind::DropTablespace { name, .. } => {
                self.tablespaces.remove(name);
            }
            _ => {}
        }
    }

    fn forget_old(&mut self, kept: usize) {
        let over: Vec<_> =
            self.jobs.values().filter(|job| job.status.is_over()).map(|job| job.id).collect();
        for id in over.iter().take(over.len().saturating_sub(kept)) {
            self.jobs.remove(id);
        }
    }
}

impl Job {
    /// Revokes the unfinished tasks by beginning a new round.
    fn void_tasks(&mut self) {
        self.round += 1;
        self.tasks.retain(|_, task| task.status.is_over());
    }
}

#[cfg(test)]
impl Jobs {
    /// [`Jobs::apply`] with the limits of most logs.
    pub fn apply_as_usual(&mut self, command: JobCommand) -> Answer {
        self.apply(command, &LogLimits::UNSPECIFIED)
    }
}
