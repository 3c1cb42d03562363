//! Finishing what a crash interrupted: participants that are still prepared.
//!
//! The protocols are in `cluster::recovery`, and `server` carries out their steps. Transactions that block a
//! failover are ended (`unblocker`), and so are sessions that hold locks for a node that is down (`abandoned`) or
//! connections that a failover needs (`headroom`).

mod abandoned;
mod background;
mod decision;
mod headroom;
mod local;
mod lockers;
mod nodes;
mod protocols;
mod server;
mod sql;
mod unblocker;

use crate::node::{incarnation, outages};

pub use decision::{is_being_written as is_deciding, record_commit, record_intent, record_part};
pub use local::prepared_here;
pub use lockers::{hold_off_promotion, wait_for_lockers};
pub use protocols::{decided_elsewhere, prepare_return, record_outcome};
pub use unblocker::{Unblocker, evict_blockers, mark_finishing};

/// Registers the worker and what has to happen at each start of the server.
/// Called while the library is preloaded.
pub fn init() {
    incarnation::install();
    background::register();
    fdw::learn_outages_from(outages::latest);
}
