//! The utility hook's decision about a statement.

use pg::Report;
use pgrx::pg_sys;

/// How the utility hook proceeds.
pub enum Step {
    /// PostgreSQL runs the statement unchanged.
    Pass,
    /// The extension has run the statement, and nothing is left to do.
    Done,
    /// A VACUUM with nothing to run on this node but its [`Finish`].
    Only(Finish),
    /// The extension has run the statement, which is reported under this command tag.
    DoneAs(pg_sys::CommandTag::Type),
    /// Another node's statement on leaves: see `entry::hooks::copy`, `entry::hooks::truncate`.
    Receive(Received),
    /// PostgreSQL runs the statement, then we finish.
    Run {
        /// A rewritten copy; null for the statement as it is.
        statement: *mut pg_sys::PlannedStmt,
        /// The work that follows the statement.
        finish: Option<Finish>,
    },
}

/// Statements of another node on leaves that run without a check of privileges.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Received {
    /// COPY of rows into a leaf.
    Copy,
    /// TRUNCATE of leaves.
    Truncate,
}

/// The work that follows PostgreSQL's own execution of a statement.
pub struct Finish {
    /// Where the statement takes effect.
    reach: Reach,
    work: Box<dyn Fn() -> Result<(), Report>>,
    /// The number of partitions, if the statement creates a sharded table.
    pub new_table: Option<NewTable>,
}

/// How many partitions a sharded table has that is being created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NewTable {
    /// PostgreSQL can enforce any unique key.
    OnePartition,
    /// A unique key without the distribution columns needs a table of its own.
    SeveralPartitions,
}

impl Step {
    /// PostgreSQL runs the statement unchanged, and then `finish` is run.
    pub fn run_then(finish: Finish) -> Step {
        Step::Run { statement: std::ptr::null_mut(), finish: Some(finish) }
    }

    /// Where the statement that PostgreSQL runs now takes effect.
    pub fn reach(&self) -> Reach {
        match self {
            Step::Run { finish: Some(finish), .. } => finish.reach,
            _ => Reach::ThisNode,
        }
    }
}

impl Finish {
    /// The work of a statement that takes effect on the nodes of `reach`.
    pub fn new(reach: Reach, work: impl Fn() -> Result<(), Report> + 'static) -> Finish {
        Finish { reach, work: Box::new(work), new_table: None }
    }

    /// The work of a statement that changes the schema on no other node.
    pub fn local(work: impl Fn() -> Result<(), Report> + 'static) -> Finish {
        Finish::new(Reach::ThisNode, work)
    }

    /// The work of a statement that changes the schema on every node.
    pub fn everywhere(work: impl Fn() -> Result<(), Report> + 'static) -> Finish {
        Finish::new(Reach::EveryNode, work)
    }

    /// Adds work before or after `inner`, which `work` has to run. The reach stays that of `inner`.
    pub fn around(
        inner: Option<Finish>,
        work: impl Fn(&Finish) -> Result<(), Report> + 'static,
    ) -> Finish {
        let inner = inner.unwrap_or_else(|| Finish::local(|| Ok(())));
        Finish::new(inner.reach, move || work(&inner))
    }

    /// Runs the work that follows the statement.
    pub fn run(&self) -> Result<(), Report> {
        (self.work)()
    }
}

/// Where the running utility statement takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// On this node.
    ThisNode,
    /// On every node.
    EveryNode,
    /// On every node, and the tables that store this type are prepared for a change of it.
    StoredType(pg_sys::Oid),
}
