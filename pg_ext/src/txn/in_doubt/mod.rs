//! Statements wait for participants in doubt that have locked what they read.
//! When a participant is in doubt, and why then, is in `cluster::txn`.

mod participants;
mod wait;

pub use participants::may_be_any;
pub use wait::{before_copy_to, before_reading, wait_for_prepared};
