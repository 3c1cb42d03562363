//! When a copy has caught up: the decisions of the loop that moves, replica builds, redistribution and joins share.

use std::time::Duration;

use super::CaughtUp;

/// What a series of catch-up rounds is to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpGoal {
    /// No more than this many bytes of the source's WAL are unread.
    Lag(u64),
    /// A round has few changes.
    FewChanges {
        /// The most changes that count as few.
        changes: u64,
        /// The number of rounds after which the goal is missed.
        rounds: u32,
    },
    /// A round is very short, or no shorter than the one before.
    ShortRound,
    /// No change is left. Writers are blocked meanwhile, so the goal is missed after this timeout.
    Drained(Duration),
}

/// The rounds that have run towards a goal.
#[derive(Debug, Default)]
pub struct Rounds {
    count: u32,
    total: Duration,
    last: Option<Duration>,
}

impl Rounds {
    /// Records a round. Returns whether `goal` is reached or missed; `None` if another round is due.
    pub fn record(&mut self, goal: CatchUpGoal, round: &CaughtUp, took: Duration) -> Option<bool> {
        const SHORT_ROUND: Duration = Duration::from_millis(50);
        self.count += 1;
        self.total += took;
        let is_no_shorter = self.last.replace(took).is_some_and(|before| took >= before);
        let (is_reached, is_last) = match goal {
            CatchUpGoal::Lag(bytes) => (round.behind <= bytes, false),
            CatchUpGoal::FewChanges { changes, rounds } => {
                (round.changes <= changes, self.count >= rounds)
            }
            CatchUpGoal::ShortRound => (took <= SHORT_ROUND || is_no_shorter, false),
            CatchUpGoal::Drained(timeout) => (round.is_all, self.total > timeout),
        };
        (is_reached || is_last).then_some(is_reached)
    }
}

#[cfg(test)]
mod tests {
    use super::CatchUpGoal::*;
    use super::*;

    /// After which round the loop ends, and how. A size stands for a round's changes, lag and milliseconds.
    fn end(goal: CatchUpGoal, sizes: &[u64]) -> Option<(u32, bool)> {
        let mut rounds = Rounds::default();
        let is_reached = sizes.iter().find_map(|&size| {
            let round =
                CaughtUp { changes: size, behind: size, is_all: size < 10, ..Default::default() };
            rounds.record(goal, &round, Duration::from_millis(size))
        })?;
        Some((rounds.count, is_reached))
    }

    #[test]
    fn a_lag_is_awaited_however_long_it_takes() {
        assert_eq!(end(Lag(100), &[101; 1000]), None);
        assert_eq!(end(Lag(100), &[500, 100, 0]), Some((2, true)));
    }

    #[test]
    fn busy_writers_do_not_put_off_the_cutover_for_ever() {
        let goal = FewChanges { changes: 50, rounds: 3 };
        assert_eq!(end(goal, &[51, 50, 0]), Some((2, true)));
        assert_eq!(end(goal, &[51; 9]), Some((3, false)));
    }

    #[test]
    fn rounds_end_when_they_are_short_or_become_no_shorter() {
        assert_eq!(end(ShortRound, &[10]), Some((1, true)));
        assert_eq!(end(ShortRound, &[500, 400]), None);
        assert_eq!(end(ShortRound, &[400, 500]), Some((2, true)));
    }

    #[test]
    fn the_timeout_counts_only_while_changes_are_left() {
        let goal = Drained(Duration::from_millis(100));
        assert_eq!(end(goal, &[60, 60, 0]), Some((2, false)));
        assert_eq!(end(goal, &[99, 9]), Some((2, true)));
    }
}
