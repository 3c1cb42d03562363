//! Triggers of sharded tables, as their functions are called.
//!
//! Those for each row fire at a partition. `calls` puts the table in its place. A constraint
//! trigger for a row of another node is `deferred` here, like one for a row of this node. What this
//! node changes by itself for another is told there by `reporting`. A row that changes its partition is deleted
//! and inserted for them; `row_moves` refuses that where it would do harm, and `actions` a foreign key's
//! action that a trigger for statements would miss. Those of foreign keys are `postponed` to the end of the client's statement.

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

/// Sets the hooks; once, at load.
pub fn init() {
    participant::init();
    local_objects::init();
}
