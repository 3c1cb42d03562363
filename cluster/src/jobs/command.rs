//! What can be proposed about jobs, and what comes of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{JobId, JobKind, JobStatus, TaskStatus};
use crate::NodeId;

/// An entry of the metadata log about jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobCommand {
    /// A new job; answers its id.
    Submit {
        /// As in [`super::Job::key`].
        key: String,
        /// As in [`super::Job::kind`].
        kind: JobKind,
        /// As in [`super::Job::owner`].
        owner: String,
        /// As in [`super::Job::home`].
        home: NodeId,
        /// The proposer's clock.
        at: i64,
    },
    /// A node takes the job over from the attempt that it knows; answers the
    /// new attempt.
    Claim {
        /// The job.
        job: JobId,
        /// The node that claims the job.
        node: NodeId,
        /// The attempt that is to end.
        after: u64,
        /// The proposer's clock.
        at: i64,
    },
    /// The driver saves its progress.
    Save {
        /// The job.
        job: JobId,
        /// The driver's attempt number.
        attempt: u64,
        /// As in [`super::Job::state`].
        state: String,
        /// As in [`super::Job::message`].
        message: String,
    },
    /// The driver gives nodes something to do; answers the round.
    Assign {
        /// The job.
        job: JobId,
        /// The driver's attempt number.
        attempt: u64,
        /// The tasks, which replace all earlier ones.
        tasks: BTreeMap<NodeId, String>,
    },
    /// A node reports the progress of its task.
    Report {
        /// The job.
        job: JobId,
        /// The round of tasks.
        round: u64,
        /// The reporting node.
        node: NodeId,
        /// The task's progress.
        status: TaskStatus,
        /// As in [`super::Task::detail`].
        detail: String,
    },
    /// The driver cannot continue: from here on the job cleans up.
    Fail {
        /// The job.
        job: JobId,
        /// The driver's attempt number.
        attempt: u64,
        /// The error message.
        message: String,
    },
    /// The driver has finished the work or the cleanup.
    Finish {
        /// The job.
        job: JobId,
        /// The driver's attempt number.
        attempt: u64,
        /// What was left out; empty if nothing.
        left_out: String,
        /// The proposer's clock.
        at: i64,
    },
    /// Cancels a job, which invalidates its driver's attempt.
    Cancel {
        /// The job.
        job: JobId,
        /// The proposer's clock.
        at: i64,
    },
    /// Runs an ended job again.
    Resume {
        /// The job.
        job: JobId,
    },
}

/// What applying a [`JobCommand`] answered, if not only that it was done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobAnswer {
    /// The job exists.
    Submitted {
        /// The job's id.
        id: JobId,
    },
    /// The node drives the job.
    Claimed {
        /// The driver's attempt number.
        attempt: u64,
    },
    /// The nodes have their tasks.
    Assigned {
        /// The round of tasks.
        round: u64,
    },
}

/// Why a [`JobCommand`] was left without effect.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobRefusal {
    /// There is no such job, or it ended long ago.
    #[error("job {id} does not exist")]
    Unknown {
        /// The job.
        id: JobId,
    },
    /// The attempt or the round was replaced.
    #[error("job {id} was taken over or canceled")]
    Outdated {
        /// The job.
        id: JobId,
    },
    /// Nothing can be done with a job that is over, except resuming it.
    #[error("job {id} is over: {}", .status.as_str())]
    Over {
        /// The job.
        id: JobId,
        /// How the job ended.
        status: JobStatus,
    },
    /// Only what failed, was canceled or left something out can be resumed.
    #[error("job {id} cannot be resumed: {}", .status.as_str())]
    NotResumable {
        /// The job.
        id: JobId,
        /// The job's status.
        status: JobStatus,
    },
}
