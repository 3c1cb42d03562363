//! Writes via the parent: PostgreSQL's executor changes a sharded table as if it were a plain one.
//!
//! On a partitioned table PostgreSQL deletes and inserts a row whose key changes, and refuses MERGE if a partition is
//! foreign. So such a statement is given a `plan` whose only result relation is the parent, and the parent gets an
//! `access_method` while it runs. The executor then applies policies, constraints, BEFORE triggers, transition tables
//! and RETURNING to the table. The `target` stores each row in its `partition`, which is `local` or remote, and queues
//! the table's `after_triggers`. The actions of colocated foreign keys run when the `statement` ends. For ON CONFLICT
//! the parent also gets an `arbiter`.

mod access_method;
mod after_triggers;
mod arbiter;
mod local;
mod partition;
mod plan;
mod statement;
mod target;

pub use plan::{choose_parent, is_required_by, mark, sharded_writes, why_required};
pub use statement::{begin, concerns};
