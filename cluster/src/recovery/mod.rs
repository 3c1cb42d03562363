//! The order of steps of recovery and of a failover to replicas.
//!
//! The protocols are `async` functions over the traits [`Server`] and [`FailoverDriver`], so each is a state machine that
//! stops at every step. A backend carries each step out at once ([`block_on`]). The simulator in
//! `cluster/tests/simulation` lets anything happen between two of them.
//!
//! Each node finishes the transactions that it has coordinated (`pass`). Of those that it takes part in and whose
//! coordinator cannot be asked, it asks the other participants (`orphans`, `answer`). After a failover (`failover`) the
//! metadata log answers for the failed node (`outcome`). The rules that these steps apply are in [`crate::txn`].

mod answer;
mod failover;
mod orphans;
mod outcome;
mod pass;
mod server;

use std::pin::pin;
use std::task::{Context, Poll, Waker};

pub use answer::{answer, decided_elsewhere};
pub use failover::{FailoverDriver, Progress, Replica, fail_over};
pub use outcome::{decided_by_failover, forget_overruled_decisions, record_outcome};
pub use pass::{Tally, recover};
pub use server::{Decision, Failure, Log, Peer, Prepared, Server};

/// Runs a protocol whose steps all block instead of yielding.
pub fn block_on<T>(protocol: impl Future<Output = T>) -> T {
    match pin!(protocol).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a blocking step has yielded"),
    }
}
