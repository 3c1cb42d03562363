//! Detects deadlocks between nodes, and ends each by failing one transaction.
//!
//! What a deadlock is, `cluster::deadlock` decides. Every wait of one is a lock request on some node, or one for the
//! DDL lock, so it is enough to end the victim's wait there: the error travels to its coordinator like any other.

mod background;
mod round;
mod sql;
mod victim;

pub use background::register;
pub use sql::set_coordinator;
pub use victim::{cancel_statement, discard_late_cancel, has_asked_log, rewrite_cancel_error};
