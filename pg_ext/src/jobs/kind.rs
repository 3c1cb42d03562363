//! What a kind of job is made of.

use cluster::identifier::quote_identifier;
use cluster::jobs::{JobId, JobKind};
use cluster::sharding::{LEAF_SCHEMA, REPLICA_SCHEMA};
use pg::Report;

use super::driver::Driving;
use super::task::Tasking;

/// How a step ended.
pub enum Next {
    /// There is another one: call again.
    Again,
    /// The job is done, but for this; empty if for nothing.
    Finished(String),
}

/// A kind of job. Everything here may be interrupted at any point and is called
/// again, on this node or another: it goes on from what [`Driving::state`] says
/// and looks at what is there rather than trust what it remembers.
///
/// An error that passes (a node is away, a lock is not to be had) has the call
/// repeated after a pause; any other one fails the job, or the task.
pub trait Kind {
    /// Does the next step. In no transaction.
    fn step(&self, driving: &mut Driving) -> Result<Next, Report>;

    /// Takes back what the steps have left, after a failure or a cancel. In no
    /// transaction. Errors have it repeated.
    fn clean_up(&self, _driving: &mut Driving) -> Result<Next, Report> {
        Ok(Next::Finished(String::new()))
    }

    /// The indexes that cleaning up drops on this node. It does so itself if it was down then. In no
    /// transaction.
    fn indexes_left(&self, _job: JobId) -> Result<Vec<LooseIndex>, Report> {
        Ok(Vec::new())
    }

    /// Does this node's task, on any node. In no transaction. Returns a word
    /// about it for people.
    fn task(&self, tasking: &Tasking) -> Result<String, Report> {
        Err(tasking.unknown())
    }
}

/// Finds the code that carries out a job.
pub type KindOf = fn(&JobKind) -> Box<dyn Kind>;

/// An index of a leaf that is no part of an index of the parent, or any index of a
/// copy.
pub struct LooseIndex {
    /// Its name, unquoted.
    pub name: String,
    /// Its schema, unquoted.
    pub schema: String,
    /// Whether its build ended.
    pub is_valid: bool,
}

impl LooseIndex {
    /// Its name, qualified and quoted.
    pub fn qualified(&self) -> String {
        format!("{}.{}", quote_identifier(&self.schema), quote_identifier(&self.name))
    }

    /// Whether it belongs to a leaf, where users have no indexes of their own.
    pub fn is_of_leaf(&self) -> bool {
        [LEAF_SCHEMA, REPLICA_SCHEMA].contains(&self.schema.as_str())
    }
}
