//! Appends the entry of a committing transaction to the metadata log.
//!
//! The log recognises an entry that it has already. So one whose answer was lost is sent again until the log answers.

use std::time::Instant;

use cluster::metadata::{MetadataCommand, Outcome};
use pg::Report;
use pg::wait::{WaitEvent, pause};
use raft::{RaftError, Request, Response};

use super::log_client::{try_ask, unexpected_answer};
use crate::timeouts::{LOG_APPEND_RETRY_INTERVAL, LOG_APPEND_TIMEOUT};

/// The last error of an append that the log has not answered.
pub enum Unanswered {
    /// The entry is not in the log, and never will be.
    NotAppended(Report),
    /// The entry may be in the log, or get there later.
    MayBeAppended(Report),
}

impl From<Unanswered> for Report {
    fn from(unanswered: Unanswered) -> Report {
        let (Unanswered::NotAppended(report) | Unanswered::MayBeAppended(report)) = unanswered;
        report
    }
}

/// Proposes `command` until the log answers. `explain` reports an error of the log in the caller's words. A cancel ends
/// the wait, but not the append.
pub fn append(
    command: MetadataCommand,
    explain: impl Fn(RaftError) -> Report,
) -> Result<Outcome, Unanswered> {
    let request = Request::Propose(command);
    let deadline = Instant::now() + LOG_APPEND_TIMEOUT;
    let mut may_be_appended = false;
    loop {
        let error = match try_ask(&request) {
            Ok(Ok(Response::Proposed { outcome, .. })) => return Ok(outcome),
            Ok(Ok(_)) => return Err(Unanswered::MayBeAppended(unexpected_answer())),
            Ok(Err(error)) => {
                may_be_appended |= matches!(error, RaftError::OutcomeUnknown);
                explain(error)
            }
            // The metadata worker is restarting, and may have appended the entry.
            Err(report) => {
                may_be_appended = true;
                report
            }
        };
        if !may_be_appended {
            return Err(Unanswered::NotAppended(error));
        }
        if Instant::now() > deadline {
            return Err(Unanswered::MayBeAppended(error));
        }
        pause(WaitEvent::MetadataLog, LOG_APPEND_RETRY_INTERVAL);
    }
}
