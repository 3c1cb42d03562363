//! REINDEX CONCURRENTLY of a managed table or one of its indexes: each node
//! does its own leaves, one after the other, or its copy.

use cluster::TableId;
use cluster::identifier::quote_identifier;
use cluster::jobs::JobId;
use pg::Report;

use super::indexes::{copy_of, drop_loose_index, leaf_indexes_of, leaves_of, loose_indexes_of};
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, LooseIndex, Next};
use crate::jobs::{RunningTask, top_level};

const REBUILD: &str = "rebuild";
const DROP: &str = "drop";

/// What PostgreSQL calls the new index while it is built, and the old one
/// until it is dropped; digits may follow.
const TRANSIENT: [&str; 2] = ["_ccnew", "_ccold"];

/// The job that rebuilds one index of a table, or all of them.
pub struct Reindex {
    pub table: TableId,
    pub index: Option<String>,
}

impl Kind for Reindex {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.wait_for_older_jobs()?;
        driving.run_everywhere(REBUILD)?;
        let left_out = driving
            .members_without_task()
            .map(|node| format!("node {node} has not rebuilt its indexes"));
        Ok(Next::Finished(Vec::from_iter(left_out).join("; ")))
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.run_everywhere(DROP)?;
        Ok(Next::Finished(String::new()))
    }

    /// What an interrupted rebuild has left.
    fn indexes_left(&self, _job: JobId) -> Result<Vec<LooseIndex>, Report> {
        let is_transient = |index: &LooseIndex| {
            let stem = index.name.trim_end_matches(|c: char| c.is_ascii_digit());
            !index.is_valid && TRANSIENT.iter().any(|suffix| stem.ends_with(suffix))
        };
        Ok(loose_indexes_of(self.table)?.into_iter().filter(is_transient).collect())
    }

    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        self.indexes_left(tasking.job.id)?.iter().try_for_each(drop_loose_index)?;
        match tasking.what.as_str() {
            REBUILD => self.rebuild(tasking),
            DROP => Ok(String::new()),
            _ => Err(tasking.unknown()),
        }
    }
}

impl Reindex {
    fn rebuild(&self, tasking: &RunningTask) -> Result<String, Report> {
        let statements: Vec<_> = match &self.index {
            None => leaves_of(self.table)?
                .iter()
                .map(|leaf| format!("REINDEX TABLE CONCURRENTLY {}", leaf.qualified))
                .collect(),
            Some(index) if copy_of(self.table)?.is_some() => {
                vec![format!("REINDEX INDEX CONCURRENTLY {index}")]
            }
            Some(index) => leaf_indexes_of(index)?
                .iter()
                .map(|index| {
                    let index = quote_identifier(index);
                    format!("REINDEX INDEX CONCURRENTLY shardman_data.{index}")
                })
                .collect(),
        };
        for (done, statement) in statements.iter().enumerate() {
            tasking.note(|| format!("{done} of {} partitions", statements.len()))?;
            top_level::run(statement)?;
        }
        Ok(format!("{0} of {0} partitions", statements.len()))
    }
}
