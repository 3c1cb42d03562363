//! Small models whose states stateright checks exhaustively.
//!
//! Each can leave out one safeguard at a time, to show that it finds the fault then.

mod advisory;
mod cutover;
mod failover;
mod replay;

/// `None` unless an event can happen.
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
