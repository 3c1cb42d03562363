//! How protocols are written.
//!
//! A protocol is an `async` function over a trait whose methods are its steps, and thus a state machine that stops at
//! every step. A backend carries each step out at once. The simulator in `cluster/tests/simulation` and the models in
//! `cluster/tests/models` let anything happen between two of them.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Runs a protocol whose steps all block instead of yielding.
pub fn block_on<T>(protocol: impl Future<Output = T>) -> T {
    match pin!(protocol).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a blocking step has yielded"),
    }
}
