//! Snapshots of statements: renewed where something must be seen, and in a node session
//! shared by all that belongs to one statement of another node.

mod copy;
mod exchange;
mod kept;
mod latest;

pub use copy::CopySnapshot;
pub use exchange::{is_the_portals, renew_active_snapshot, renew_snapshot, take_latest};
pub use kept::{after_checks, after_start, at_transaction, before_checks, concerns, is_in_use};
pub use latest::{LatestHere, init, is_latest_wanted, with_latest_rows, with_latest_rows_on};
