//! A statement that the router takes.

use pgrx::pg_sys::{self, Node};

use super::column_pins::Place;

/// One column of the partition key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// Index of the parameter that holds the value; `None` for NULL.
    pub parameter: Option<usize>,
    /// The hash function.
    pub function: pg_sys::Oid,
    /// The collation for hashing.
    pub collation: pg_sys::Oid,
}

/// A sharded table in one of the statement's queries.
#[derive(Clone, Copy)]
pub struct Table {
    /// Query and range table index.
    pub place: Place,
    /// The parent.
    pub relid: pg_sys::Oid,
}

/// Describes a row that a policy rejects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The table.
    pub relation: String,
    /// The policy, where it is the only one.
    pub policy: Option<String>,
}

/// What must be true before the statement is run.
pub struct RowCheck {
    /// Index of the boolean parameter that holds the check's result.
    pub parameter: usize,
    /// What to report if the check fails.
    pub violation: Violation,
}

/// How often a statement is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repetition {
    /// For the partition that its key names.
    Once,
    /// For each partition, whose number is given to the parameter of this index, if
    /// the statement asks for it.
    EachPartition(Option<usize>),
}

/// A routed statement, as it is known at planning time.
pub struct Routed {
    /// The statement with `$n` in place of what is computed here; its range table
    /// is still the original's.
    pub query: *mut pg_sys::Query,
    /// What `$1`, `$2`, … stand for.
    pub values: Vec<*mut Node>,
    /// The statement's sharded tables.
    pub tables: Vec<Table>,
    /// The key that all the tables share.
    pub keys: Vec<Key>,
    /// Checks of new rows.
    pub checks: Vec<RowCheck>,
    /// How often the statement is run.
    pub repetition: Repetition,
}
