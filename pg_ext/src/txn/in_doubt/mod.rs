//! Statements wait for participants in doubt that have locked what they read.
//! When a participant is in doubt, and why then, is in `cluster::txn`.

mod late_commits;
mod participants;
mod wait;

pub use late_commits::{LATE_COMMITS, before_commit_prepared};
pub use wait::{before_copy_to, before_reading, may_be_any, wait_for_prepared};
