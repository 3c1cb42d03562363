//! Finishing what a crash interrupted: participants that are still prepared.
//!
//! Each node answers for the transactions that it coordinated. Of those that it
//! takes part in and whose coordinator cannot be asked, it asks the other
//! participants. The rules are in `cluster::txn`.
//!
//! After a failover to replicas the metadata log answers for the failed node (`failover`).
//! Transactions that block a failover are ended (`unblocking`), and so are sessions that hold locks
//! for a node that is down (`abandoned`).

mod abandoned;
mod background;
mod decision;
mod elsewhere;
mod failover;
pub mod files;
mod life;
mod local;
mod nodes;
mod origin;
mod orphans;
mod outcome;
mod pass;
mod sql;
mod unblocking;

pub use decision::{record_commit, record_part};
pub use elsewhere::decided_elsewhere;
pub use failover::{
    confirmed_metadata, forget_overruled_decisions, local_metadata, record_outcome,
};
pub use life::{
    begin_after_promotion, draw_life, drawn_life, ensure_entered, forget_drawn_life,
    forget_earlier, is_remembered, present_life,
};
pub use origin::{is_copy, note_origin, origin, timeline, timelines_left, written};
pub use unblocking::{Unblocker, mark_finishing, mark_promotion};

/// Registers the worker and what has to happen at each start of the server.
/// Called while the library is preloaded.
pub fn init() {
    life::install();
    background::register();
    fdw::learn_outages_from(crate::worker::outages::latest);
}
