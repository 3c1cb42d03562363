//! Jobs that wait for older ones.

use cluster::jobs::{Job, JobId, Jobs, Member, Named, ahead_of};
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::catalog::{queries, registry};

/// The older job that works on the same tables, as far as this node knows them. Needs a transaction.
pub fn older_job(job: &Job, jobs: &Jobs) -> Result<Option<JobId>, Report> {
    let registry = registry()?;
    Ok(ahead_of(job, jobs, |named| {
        let rel = match named {
            Named::Table(table) => registry.managed_rel(table),
            Named::Index(index) => table_of_index(index),
        }?;
        match registry.table_of(rel) {
            Some(table) => Some(Member { table: table.table_id, group: table.group_id }),
            // Nothing of a replicated table moves.
            None => registry.managed_id(rel).map(|table| Member { table, group: table }),
        }
    }))
}

/// The table of an index, given qualified and quoted; none if there is no such index.
fn table_of_index(index: &str) -> Option<pg_sys::Oid> {
    queries::look_up::<pg_sys::Oid>(
        "SELECT (SELECT indrelid FROM pg_catalog.pg_index
                 WHERE indexrelid OPERATOR(pg_catalog.=) pg_catalog.to_regclass($1))",
        &[index.into()],
    )
    .or_raise()
}

/// The message of a job that waits for the job `older`.
pub fn waits_for(older: JobId, jobs: &Jobs) -> String {
    let kind = jobs.get(older).map_or("job", |job| job.kind.name());
    format!("waits for job {older} ({kind}), which works at the same tables")
}

/// The prefix of the keys of the moves that `job` submits.
pub fn key_of(job: JobId) -> String {
    format!("rebalance {job} ")
}

/// The unfinished moves that `job` has submitted, including those that it has not yet recorded in its state.
pub fn moves_of(job: JobId, jobs: &Jobs) -> impl Iterator<Item = &Job> {
    let key = key_of(job);
    jobs.all().filter(move |job| job.key.starts_with(&key) && !job.status.is_over())
}
