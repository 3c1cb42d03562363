//! The [protocols](crate::protocol) of recovery and of a failover to replicas or a standby, over the traits [`Server`],
//! [`FailoverDriver`] and [`Candidate`].
//!
//! Each node finishes the transactions that it has coordinated (`pass`). About those that it takes part in, it asks the
//! coordinator or else the other participants (`orphans`, `answer`). After a failover (`failover`) the
//! metadata log answers for the failed node (`outcome`). The rules that these steps apply are in [`crate::txn`].

mod answer;
mod failover;
mod orphans;
mod outcome;
mod pass;
mod server;
mod standby;

pub use answer::{answer, decided_elsewhere};
pub use failover::{FailoverDriver, Progress, Replica, fail_over};
pub use outcome::{decided_by_failover, prepare_return, record_outcome};
pub use pass::{Tally, recover};
pub use server::{Decision, Failure, Log, Peer, Prepared, Server};
pub use standby::{Candidate, ask_for_place};
