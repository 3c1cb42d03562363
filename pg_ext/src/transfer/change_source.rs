//! The catch-up loop of moves, replica builds, redistribution and joining nodes.

use std::time::Instant;

use cluster::rebalance::{CatchUpGoal, CaughtUp, Rounds};
use pg::Report;

/// The changes that a copy lacks, however they are captured.
pub trait ChangeSource {
    /// Applies one round of changes to the copy.
    fn apply_round(&mut self) -> Result<CaughtUp, Report>;

    /// Called after each round that another one follows.
    fn between_rounds(&mut self, _last: &CaughtUp) -> Result<(), Report> {
        Ok(())
    }

    /// Applies at least one round, and more until `goal` is reached. Returns false if it is missed.
    fn catch_up(&mut self, goal: CatchUpGoal) -> Result<bool, Report> {
        let mut rounds = Rounds::default();
        loop {
            let began = Instant::now();
            let round = self.apply_round()?;
            if let Some(is_reached) = rounds.record(goal, &round, began.elapsed()) {
                return Ok(is_reached);
            }
            self.between_rounds(&round)?;
        }
    }
}
