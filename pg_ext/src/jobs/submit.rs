//! Submitting a job and waiting for it.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use cluster::jobs::{Job, JobAnswer, JobCommand, JobId, JobKind, JobRefusal, JobStatus, Jobs};
use cluster::{LogIndex, NodeId};
use pg::session::current_user;
use pg::{Report, transaction};
use pgrx::PgTryBuilder;
use pgrx::prelude::*;

use super::{errors, log};
use crate::node::identity::my_identity;
use crate::node::log_client::{self, ask_log};
use crate::node::role::random_hex;
use crate::timeouts::JOB_LOG_WAIT_TIMEOUT;

/// Submits a job of the current user, to be driven by this node as long as it
/// is there. Returns its id once `shardman.cmd_log` of this node shows it.
pub fn submit(kind: JobKind) -> Result<JobId, Report> {
    let home = my_identity()?.node_id;
    submit_as(kind, random_hex::<16>()?, current_user(), home)
}

/// Submits a job of `owner`, to be driven by node `home`. Submitting the same key again returns the same job.
pub fn submit_as(kind: JobKind, key: String, owner: String, home: NodeId) -> Result<JobId, Report> {
    check_read_only(&kind)?;
    let at = log::now();
    let proposed = log::propose(JobCommand::Submit { key, kind, owner, home, at })?;
    match proposed.answer.map_err(log::refused)? {
        Some(JobAnswer::Submitted { id }) => {
            log_client::wait_until_applied(proposed.index)?;
            Ok(id)
        }
        _ => Err(log_client::unexpected_answer()),
    }
}

/// Refuses to start a schema change in a read-only transaction. The job's own transactions are not read-only.
pub fn check_read_only(kind: &JobKind) -> Result<(), Report> {
    if kind.changes_definitions() && transaction::is_read_only() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION,
            "cannot change the schema in a read-only transaction",
        )
        .hint("Run the statement in a read-write transaction."));
    }
    Ok(())
}

/// Waits until a job has ended. Canceling the wait does not cancel the job.
pub fn wait(id: JobId) -> Result<Job, Report> {
    wait_checking(id, JOB_LOG_WAIT_TIMEOUT, |_, _| Ok(()))
}

/// Waits until a job has ended or `check` fails. `check` is called when the log advances, or else after `timeout`.
pub fn wait_checking(
    id: JobId,
    timeout: Duration,
    mut check: impl FnMut(&Job, &Jobs) -> Result<(), Report>,
) -> Result<Job, Report> {
    let mut seen = LogIndex(0);
    loop {
        let (index, metadata) = ask_log(seen, timeout)?;
        let job =
            metadata.jobs().get(id).ok_or(JobRefusal::Unknown { id }).map_err(log::refused)?;
        if job.status.is_over() {
            return Ok(job.clone());
        }
        check(job, metadata.jobs())?;
        seen = index;
    }
}

/// What a statement does whose work is a job: submits it, and waits for it
/// with no snapshot and no lock that the job would have to wait for. Whatever
/// interrupts the wait cancels the job. An error if the job has failed.
///
/// Ends the current transaction and begins another: the statement must have
/// been found to be alone.
pub fn submit_and_wait(kind: JobKind) -> Result<(), Report> {
    let id = submit(kind)?;
    commit_statement();
    wait_or_cancel(id)
}

/// Commits what a statement has done so far and begins another transaction, without an active snapshot. The statement
/// must have been found to be alone.
#[allow(unsafe_code)]
pub fn commit_statement() {
    // SAFETY: the statement is alone in its transaction, so it may commit as PostgreSQL's concurrent commands do. The
    // arguments of the utility hook outlive the transaction.
    unsafe {
        if pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
        pg_sys::CommitTransactionCommand();
        pg_sys::StartTransactionCommand();
    }
}

/// Submits a job and waits for it within the current transaction, which must hold no lock that the job needs.
pub fn run(kind: JobKind) -> Result<(), Report> {
    wait_or_cancel(submit(kind)?)
}

fn wait_or_cancel(id: JobId) -> Result<(), Report> {
    let waited = PgTryBuilder::new(AssertUnwindSafe(|| wait(id)))
        .catch_others(|error| {
            // Best effort: the job can be canceled by hand as well.
            let canceled = log::change(JobCommand::Cancel { job: id, at: log::now() });
            if let Err(report) = canceled {
                warning!("could not cancel job {id}: {}", report.message);
            }
            error.rethrow()
        })
        .execute();
    let job =
        waited.map_err(|it| it.hint(format!("Job {id} may go on. Look at shardman.cmd_log.")))?;
    match job.status {
        JobStatus::Success => Ok(()),
        JobStatus::Done => {
            warning!("job {id} left something out: {}", job.message);
            Ok(())
        }
        JobStatus::Canceled => Err(Report::new(
            PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            format!("job {id} was canceled"),
        )
        .hint("To restart the job, call shardman.resume_cmd().")),
        _ => {
            let mut report = errors::from_line(&job.message);
            report.hint.get_or_insert_with(|| "Look at shardman.cmd_log.".into());
            Err(report.detail(format!("The statement ran as job {id}.")))
        }
    }
}
