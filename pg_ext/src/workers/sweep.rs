//! Removes what jobs have left on this node. A job cleans up only on the nodes that are active at the time.
//!
//! The launcher does it, so no task begins on this node meanwhile. It also starts failovers, so it
//! waits for no lock for long, and tries again the next time.

use std::collections::BTreeSet;
use std::time::Instant;

use cluster::jobs::{Job, JobId, Jobs};
use pg::Report;
use pg::transaction::{catching_errors, in_transaction};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::own_work::OwnWork;
use crate::jobs::kind::LooseIndex;
use crate::node::identity::my_identity_if_any;
use crate::node::log_client::confirmed_metadata;
use crate::node::worker::LastError;
use crate::operations::job_kinds;
use crate::operations::moves::leftovers;
use crate::timeouts::JOB_SWEEP_INTERVAL;
use crate::transfer::drop_emptied_publications;

/// Removes the leftovers of jobs at intervals.
#[derive(Default)]
pub struct Sweeper {
    swept: Option<Instant>,
    /// Jobs that have no index here, each with the attempt that ended it.
    clean: BTreeSet<(JobId, u64)>,
    last_error: LastError,
}

impl Sweeper {
    /// Sweeps if it is time. `jobs` may be out of date; a server outside of a cluster has none.
    pub fn sweep_if_due(&mut self, jobs: &Jobs, has_tasks: bool) {
        if self.swept.is_some_and(|swept| swept.elapsed() < JOB_SWEEP_INTERVAL) {
            return;
        }
        self.swept = Some(Instant::now());
        // Each part is tried, whatever becomes of the others.
        let copies = sweep_copies(jobs);
        // A task may use indexes of the same names.
        let indexes = if has_tasks { Ok(()) } else { self.sweep_indexes(jobs) };
        self.last_error.note("could not clear away what jobs have left", copies.and(indexes));
    }

    fn sweep_indexes(&mut self, jobs: &Jobs) -> Result<(), Report> {
        self.clean.retain(|(id, _)| jobs.get(*id).is_some());
        let mut done = Ok(());
        for job in jobs.all().filter(|job| job.ending.is_some() && job.status.is_over()) {
            if !self.clean.contains(&(job.id, job.attempt)) {
                let dropped = drop_indexes(job);
                self.clean.extend(dropped.is_ok().then_some((job.id, job.attempt)));
                done = done.and(dropped);
            }
        }
        done
    }
}

fn sweep_copies(jobs: &Jobs) -> Result<(), Report> {
    let mut done = with_lock_timeout(leftovers::drop_orphaned_copies);
    done = done.and(with_lock_timeout(drop_emptied_publications));
    for place in in_transaction(|| leftovers::left_over(jobs))? {
        done = done.and(with_lock_timeout(|| leftovers::clear(place, current_jobs)));
    }
    done
}

fn drop_indexes(job: &Job) -> Result<(), Report> {
    let indexes = job_kinds::implementation_of(&job.kind).indexes_left(job.id)?;
    // The job may have been resumed.
    if indexes.is_empty()
        || catching_errors(current_jobs)?.get(job.id).is_some_and(|now| now != job)
    {
        return Ok(());
    }
    indexes.iter().map(LooseIndex::qualified).try_for_each(|index| {
        with_lock_timeout(|| {
            let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
            Ok(Spi::run(&format!("DROP INDEX IF EXISTS {index}"))?)
        })?;
        log!("shardman: dropped index {index}, which job {} has left", job.id);
        Ok(())
    })
}

/// The jobs as a majority confirms them now.
fn current_jobs() -> Result<Jobs, Report> {
    match my_identity_if_any()? {
        Some(_) => Ok(confirmed_metadata()?.jobs().clone()),
        None => Ok(Jobs::default()),
    }
}

/// Runs `work` in a transaction with a short lock timeout, so that nobody queues behind it for long.
fn with_lock_timeout(work: impl FnOnce() -> Result<(), Report>) -> Result<(), Report> {
    in_transaction(|| {
        Spi::run("SET LOCAL lock_timeout = '100ms'")?;
        work()
    })
}
