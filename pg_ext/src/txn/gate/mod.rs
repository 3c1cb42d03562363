//! This node's commit gate, in shared memory. What it is for and why it cannot
//! deadlock: `cluster::txn`.

mod close;
mod commits;
mod in_doubt_checks;
mod incidents;
mod memory;
mod state;

pub use close::{close, open};
pub use commits::{at_transaction, exempt_process};
pub use incidents::{await_settlement, last_incident, note_incident, settle};
pub use memory::{GATE, in_doubt_checks};
