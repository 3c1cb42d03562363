//! Proposing changes of jobs.

use std::time::{SystemTime, UNIX_EPOCH};

use cluster::LogIndex;
use cluster::jobs::{JobAnswer, JobCommand, JobRefusal};
use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use pg::Report;
use pgrx::prelude::*;
use raft::{Request, Response};

use crate::node::log_client::{self, unexpected_answer};

/// The result of a proposal.
pub struct Proposed {
    /// The position of the proposal in the log.
    pub index: LogIndex,
    /// The log's answer. A refusal leaves the job unchanged.
    pub answer: Result<Option<JobAnswer>, JobRefusal>,
}

/// Proposes a change and waits until the leader has applied it.
pub fn propose(command: JobCommand) -> Result<Proposed, Report> {
    let response = log_client::ask(&Request::Propose(MetadataCommand::Job(command)))?;
    let Response::Proposed { index, outcome } = response else { return Err(unexpected_answer()) };
    let answer = match outcome {
        Outcome::Job(answer) => Ok(Some(answer)),
        Outcome::Refused(Refusal::Job(refusal)) => Err(refusal),
        Outcome::Refused(other) => return Err(unexpected_answer().detail(other.to_string())),
        _ => Ok(None),
    };
    Ok(Proposed { index, answer })
}

/// Proposes a change and returns its position in the log. A refusal is an error.
pub fn change(command: JobCommand) -> Result<LogIndex, Report> {
    let proposed = propose(command)?;
    proposed.answer.map_err(refused)?;
    Ok(proposed.index)
}

/// A refusal as an error.
pub fn refused(refusal: JobRefusal) -> Report {
    let code = match refusal {
        JobRefusal::Unknown { .. } => PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        _ => PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
    };
    Report::new(code, refusal.to_string()).hint("Look at shardman.cmd_log.")
}

/// This node's clock, in microseconds since 1970.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}
