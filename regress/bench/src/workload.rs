//! What a workload is.

use crate::system::Kind;

/// How a workload is run.
pub enum Work {
    /// pgbench -M prepared with this script and so many clients; measured in
    /// transactions a second.
    Pgbench {
        /// The text of the script.
        script: String,
        /// Clients.
        clients: u32,
    },
    /// Updates of one row of a table that is the same on all servers, by
    /// clients of the first server or of all; measured in transactions a
    /// second. Ours has a replicated table. Of the others each client keeps
    /// the copies equal itself: see [`crate::copies`].
    Replicated {
        /// Clients.
        clients: u32,
        /// Whether they are spread over the servers.
        is_spread: bool,
    },
    /// One statement in one session; measured in milliseconds.
    Query {
        /// The statement.
        sql: String,
        /// What puts the tables back after each run, unmeasured.
        cleanup: Option<&'static str>,
    },
    /// Planning of a point SELECT on this empty table, as EXPLAIN tells it; measured
    /// in milliseconds.
    Planning {
        /// Its name.
        table: &'static str,
    },
    /// COPY FROM STDIN of the events file; measured in milliseconds.
    Copy,
}

/// What the servers must hold for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// All tables but those of TPC-H.
    Whole,
    /// Those that are the same on all servers, and what goes into them: made in a
    /// second.
    Copies,
    /// Those of TPC-H. Stock has none: rows would travel to it one by one.
    Tpch,
}

/// One line of the report.
pub struct Workload {
    /// For --only and the report.
    pub name: String,
    /// What it does, for the report.
    pub description: &'static str,
    /// What it needs.
    pub data: Data,
    /// How it is run.
    pub work: Work,
}

impl Workload {
    /// Whether a system can run this workload.
    pub fn is_for(&self, kind: Kind) -> bool {
        match (kind, &self.work) {
            (Kind::Plain, Work::Replicated { .. }) | (Kind::Stock, Work::Planning { .. }) => false,
            (Kind::Stock, _) => {
                self.data != Data::Tpch
                    && !["upsert_remote", "insert_serial"].contains(&&*self.name)
            }
            _ => true,
        }
    }
}
