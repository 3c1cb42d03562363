//! The interface that each kind of job implements.

use cluster::identifier::Qualified;
use cluster::jobs::{JobId, JobKind};
use cluster::sharding::{LEAF_SCHEMA, REPLICA_SCHEMA};
use pg::Report;

use super::driver::JobDriver;
use super::task::RunningTask;

/// How a step ended.
pub enum Next {
    /// More steps follow.
    Again,
    /// The job is done. The text says what was left out, if anything.
    Finished(String),
}

/// A kind of job. Everything here may be interrupted at any point and is called
/// again, on this node or another: it goes on from what [`JobDriver::state`] says
/// and looks at what is there rather than trust what it remembers.
///
/// After a transient error the call is repeated. Any other error fails the job, or the task.
pub trait Kind {
    /// Performs the next step. Called outside of a transaction.
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report>;

    /// Undoes the steps after a failure or a cancel. Called outside of a transaction, and again after any error.
    fn clean_up(&self, _driving: &mut JobDriver) -> Result<Next, Report> {
        Ok(Next::Finished(String::new()))
    }

    /// The indexes that cleanup drops on this node. A node that was down during cleanup drops them later by itself.
    /// Called outside of a transaction.
    fn indexes_left(&self, _job: JobId) -> Result<Vec<LooseIndex>, Report> {
        Ok(Vec::new())
    }

    /// Performs this node's task and returns a summary for users. Called outside of a transaction.
    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        Err(tasking.unknown())
    }
}

/// Finds the code that carries out a job.
pub type KindOf = fn(&JobKind) -> Box<dyn Kind>;

/// An index of a leaf that is not attached to an index of the parent, or any index of a replica, a replicated table or
/// a TOAST table.
pub struct LooseIndex {
    /// The index's name, unquoted.
    pub name: String,
    /// The index's schema, unquoted.
    pub schema: String,
    /// Whether the index has been built completely.
    pub is_valid: bool,
}

impl LooseIndex {
    /// The index's name, qualified and quoted.
    pub fn qualified(&self) -> String {
        Qualified(&self.schema, &self.name).to_string()
    }

    /// Whether the index belongs to a leaf or replica, where users have no indexes of their own.
    pub fn is_of_leaf(&self) -> bool {
        [LEAF_SCHEMA, REPLICA_SCHEMA].contains(&self.schema.as_str())
    }
}
