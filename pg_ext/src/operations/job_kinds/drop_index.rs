//! DROP INDEX CONCURRENTLY of a managed table's index.
//!
//! PostgreSQL refuses it for partitioned indexes, and knows only this node. Dropping an index is quick; the point of
//! CONCURRENTLY is that others do not queue behind its lock request. So the job runs an ordinary DROP INDEX with a
//! short lock timeout, and retries.

use pg::{Report, transaction};
use pgrx::prelude::*;

use crate::jobs;
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};

/// The job that drops an index.
pub struct DropIndex {
    pub index: String,
}

impl Kind for DropIndex {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.wait_for_older_jobs()?;
        let owner = driving.job().owner.clone();
        transaction::in_transaction(|| {
            let is_there = Spi::get_one_with_args::<bool>(
                "SELECT pg_catalog.to_regclass($1) IS NOT NULL",
                &[self.index.as_str().into()],
            )?;
            // Gone already: an earlier attempt came as far as its commit.
            if is_there != Some(true) {
                return Ok(());
            }
            jobs::run_as(&owner, &format!("DROP INDEX {}", self.index))
        })?;
        Ok(Next::Finished(String::new()))
    }
}
