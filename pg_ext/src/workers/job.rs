//! The dynamic worker: one job's driver on this node, or its task here.

use cluster::jobs::{JobId, Role, Running};
use pg::transaction;
use pgrx::bgworkers::{BackgroundWorker, DynamicBackgroundWorker};
use pgrx::prelude::*;

use crate::jobs::{driver, task};
use crate::node::worker;
use crate::operations::job_kinds;

/// The worker's `backend_type` in `pg_stat_activity`.
pub const TYPE: &str = "shardman job worker";
/// The last field of the lock tag. The advisory locks that SQL can take have 1 or 2 there.
const LOCK_CLASS: u16 = 7;

/// Starts a job worker; `None` if the server has no worker to spare.
pub fn start(worker: Running) -> Option<DynamicBackgroundWorker> {
    let part = match worker.role {
        Role::Driver { attempt } => format!("driver {} {attempt}", worker.job),
        Role::Task { round } => format!("task {} {round}", worker.job),
    };
    let name = format!("shardman job {} {part}", worker.job);
    worker::start(&name, TYPE, "shardman_job_main", &part)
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

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn shardman_job_main(_argument: pg_sys::Datum) {
    worker::begin_as_backend();
    // A step that the log has as done is not repeated, so a standby that is promoted must have its commits.
    // SAFETY: only this process's main thread writes the state that is read.
    if unsafe { pg_sys::synchronous_commit }
        != pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_APPLY as i32
    {
        worker::fix_setting(("synchronous_commit", "on"));
    }
    let Some(Running { job, role }) = read_part(BackgroundWorker::get_extra()) else { return };
    let done = transaction::catching_errors(|| {
        lock(job, role);
        match role {
            Role::Driver { attempt } => driver::drive(job, attempt, job_kinds::implementation_of),
            Role::Task { round } => task::run(job, round, job_kinds::implementation_of),
        }
    });
    if let Err(report) = done {
        log!("shardman: worker of job {job} ended: {}", report.message);
    }
}

/// Waits until no other worker of this server has the same role in the job, as one whose launcher was lost may.
#[allow(unsafe_code)]
fn lock(job: JobId, role: Role) {
    let part = match role {
        Role::Driver { .. } => 1,
        Role::Task { .. } => 2,
    };
    // SAFETY: a guarded call that answers to SIGTERM; the lock is this
    // process's until it ends.
    unsafe {
        let tag = pg_sys::LOCKTAG {
            locktag_field1: pg_sys::MyDatabaseId.to_u32(),
            locktag_field2: job.0 as u32,
            locktag_field3: part,
            locktag_field4: LOCK_CLASS,
            locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
            locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
        };
        pg_sys::StartTransactionCommand();
        pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, false);
        pg_sys::CommitTransactionCommand();
    }
}
