//! Finishing what a crash interrupted: participants that are still prepared.
//!
//! Each node answers for the transactions that it coordinated. Of those that it
//! takes part in and whose coordinator cannot be asked, it asks the other
//! participants. The rules are in `cluster::txn`.
//!
//! After a failover to replicas the metadata log answers for the failed node (`failover`). Transactions that block a
//! failover are ended (`unblocker`), and so are sessions that hold locks for a node that is down (`abandoned`).

mod abandoned;
mod background;
mod decision;
mod failover;
mod local;
mod nodes;
mod orphans;
mod outcome;
mod pass;
mod remote_outcome;
mod sql;
mod unblocker;

use crate::node::{incarnation, outages};

pub use decision::{record_commit, record_part};
pub use failover::{forget_overruled_decisions, record_outcome};
pub use outcome::prepared_here;
pub use remote_outcome::decided_elsewhere;
pub use unblocker::{Unblocker, evict_blockers, mark_finishing};

/// Registers the worker and what has to happen at each start of the server.
/// Called while the library is preloaded.
pub fn init() {
    incarnation::install();
    background::register();
    fdw::learn_outages_from(outages::latest);
}
