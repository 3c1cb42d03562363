//! The dynamic worker: one job's driver on this node, or its task here.

use cluster::jobs::{JobId, Role, Running};
use pg::{guc, transaction};
use pgrx::prelude::*;

use crate::jobs::{driver, task};
use crate::node::worker;
use crate::operations::job_kinds;

/// The worker's `backend_type` in `pg_stat_activity`.
pub const TYPE: &str = "shardman job worker";
/// The last field of the lock tag. The advisory locks that SQL can take have 1 or 2 there.
const LOCK_CLASS: u16 = 7;

/// Describes the worker for a job's driver or task.
pub fn describe(worker: Running) -> worker::Launch {
    let part = match worker.role {
        Role::Driver { attempt } => format!("driver {} {attempt}", worker.job),
        Role::Task { round } => format!("task {} {round}", worker.job),
    };
    let name = format!("shardman job {} {part}", worker.job);
    worker::Launch { name, kind: TYPE, main: "shardman_job_main", argument: part }
}

fn read_part(part: &str) -> Option<Running> {
    let mut words = part.split(' ');
    let (role, job, number) = (words.next()?, words.next()?, words.next()?);
    let (job, number) = (JobId(job.parse().ok()?), number.parse().ok()?);
    let role = match role {
        "driver" => Role::Driver { attempt: number },
        "task" => Role::Task { round: number },
        _ => return None,
    };
    Some(Running { job, role })
}

pg::worker_main!(shardman_job_main, worker::run_dynamic(run_job));

fn run_job(argument: &str) {
    // A step that the log has as done is not repeated, so a standby that is promoted must have its commits.
    let applies = guc::value_of(c"synchronous_commit") == "remote_apply";
    worker::fix_setting(("synchronous_commit", if applies { "remote_apply" } else { "on" }));
    let Some(Running { job, role }) = read_part(argument) else { return };
    let done = transaction::catching_errors(|| {
        let part = if matches!(role, Role::Driver { .. }) { 1 } else { 2 };
        worker::lock_task(LOCK_CLASS, job.0 as u32, part);
        match role {
            Role::Driver { attempt } => driver::drive(job, attempt, job_kinds::implementation_of),
            Role::Task { round } => task::run(job, round, job_kinds::implementation_of),
        }
    });
    if let Err(report) = done {
        log!("shardman: worker of job {job} ended: {}", report.message);
    }
}
