//! The SQL-callable functions of jobs.

use cluster::jobs::{Job, JobCommand, JobId, JobKind, JobRefusal, Jobs, RebalanceGoal};
use pg::relation::printed_name;
use pg::{OrRaise, Report, compat, session};
use pgrx::prelude::*;
use raft::Request;

use super::client_deadlock::Holdings;
use super::order::{older_job, waits_for};
use super::{log, role_of, submit};
use crate::catalog::registry;
use crate::node::identity::my_identity_if_any;
use crate::node::log_client::{self, local_metadata};
use crate::timeouts::JOB_DEADLOCK_CHECK_INTERVAL;

/// All jobs as a JSON array; empty outside of a cluster.
#[pg_extern(sql = false)]
fn jobs_json() -> String {
    if my_identity_if_any().or_raise().is_none() {
        return "[]".to_owned();
    }
    let metadata = local_metadata().or_raise();
    let jobs = metadata.jobs().all().map(|job| {
        let nodes = job.tasks.iter().map(|(node, task)| {
            serde_json::json!({
                "node": node,
                "task": task.what,
                "status": task.status.as_str(),
                "detail": task.detail,
            })
        });
        serde_json::json!({
            "id": job.id,
            "cmd_type": job.kind.name(),
            "cmd_opts": options(&job.kind).or_raise(),
            "status": job.status.as_str(),
            "is_ending": job.ending.is_some(),
            "message": message(job, metadata.jobs()).or_raise(),
            "owner": job.owner,
            "driver": job.driver,
            "attempt": job.attempt,
            "state": job.state,
            "progress": serde_json::Value::from_iter(nodes),
            "submitted_at": job.submitted_at,
            "started_at": job.started_at,
            "ended_at": job.ended_at,
        })
    });
    serde_json::Value::from_iter(jobs).to_string()
}

/// A job's options for display, in which the name of a table stands for its colocation group.
fn options(kind: &JobKind) -> Result<Vec<String>, Report> {
    let mut options = kind.options();
    if let JobKind::Rebalance(RebalanceGoal { group: Some(group), .. }) = kind
        && let Some(table) = registry()?.tables().iter().find(|table| table.group_id == *group)
        && let Some(option) = options.first_mut()
    {
        *option = printed_name(table.rel);
    }
    Ok(options)
}

/// What went wrong last or what the job waits for.
fn message(job: &Job, jobs: &Jobs) -> Result<String, Report> {
    if job.status.is_over() || !job.message.is_empty() {
        return Ok(job.message.clone());
    }
    Ok(older_job(job, jobs)?.map(|older| waits_for(older, jobs)).unwrap_or_default())
}

/// Waits until a job is over and returns how it ended.
#[pg_extern(sql = false)]
fn wait_cmd(id: i64) -> &'static str {
    // The job may have to wait for what this transaction holds: its snapshot,
    // at least, which a statement that is alone needs no more.
    session::not_in_a_block("shardman.wait_cmd()").or_raise();
    // The job may have been submitted on another node just before this call.
    log_client::ask(&Request::Confirm).or_raise();
    let mut holdings = Holdings::find().or_raise();
    if !holdings.changes_tables {
        compat::let_index_builds_pass();
    }
    let job = submit::wait_checking(job_id(id), JOB_DEADLOCK_CHECK_INTERVAL, |job, jobs| {
        holdings.check(job, jobs)
    });
    if !holdings.changes_tables {
        // The transaction may go on to write, and then index builds have to wait for it.
        compat::renew_virtual_transaction();
    }
    job.or_raise().status.as_str()
}

/// Cancels a job, which then undoes its work.
#[pg_extern(sql = false)]
fn cancel_cmd(id: i64) {
    let job = owned(job_id(id)).or_raise().id;
    let index = log::change(JobCommand::Cancel { job, at: log::now() }).or_raise();
    log_client::wait_until_applied(index).or_raise()
}

/// Restarts a job that has failed or was canceled.
#[pg_extern(sql = false)]
fn resume_cmd(id: i64) {
    let job = owned(job_id(id)).or_raise();
    submit::check_read_only(&job.kind).or_raise();
    log::change(JobCommand::Resume { job: job.id })
        .and_then(log_client::wait_until_applied)
        .or_raise()
}

fn job_id(id: i64) -> JobId {
    // Ids are counted from 1: a negative one is none that exists.
    JobId(u64::try_from(id).unwrap_or(0))
}

/// The job, if it is the current user's or of a role that it belongs to.
#[allow(unsafe_code)]
fn owned(id: JobId) -> Result<Job, Report> {
    let metadata = local_metadata()?;
    let job = metadata.jobs().get(id).ok_or(JobRefusal::Unknown { id }).map_err(log::refused)?;
    // SAFETY: the function takes any two OIDs.
    let has_privileges_of = |role| unsafe { pg_sys::has_privs_of_role(session::user_id(), role) };
    if !session::is_superuser() && !role_of(&job.owner).is_ok_and(has_privileges_of) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!("must be owner of job {id}"),
        )
        .detail(format!("It was submitted by role \"{}\".", job.owner)));
    }
    Ok(job.clone())
}
