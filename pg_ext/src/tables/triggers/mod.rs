//! Triggers of sharded tables, as their functions are called.
//!
//! Row triggers fire on a partition, for which `entry::hooks::trigger_calls` substitutes the table. A constraint
//! trigger for a remote row is `deferred` here, like one for a local row. Rows that this node changes by itself for a
//! coordinator are sent there as `reports`. To triggers, a row that changes its partition is deleted and inserted;
//! `row_moves` refuses that where it would do harm, and `actions` refuses a foreign key's action that a statement
//! trigger would miss. The triggers of foreign keys are `postponed` to the end of the client's statement.

pub mod actions;
pub mod deferred;
mod local_objects;
pub mod postponed;
pub mod ranges;
pub mod reports;
pub mod row_moves;

use postponed::participant;

pub use deferred::{at_subtransaction, at_transaction, end_statement};
pub use local_objects::coordinator_fires_all;

/// Defines the settings and registers the callbacks; called once, at load.
pub fn init() {
    participant::init();
    local_objects::init();
}
