//! How long a redistribution waits for the replicas of its new tables.

use std::time::Duration;

/// Long enough for a replica that failed once to be tried again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// A wait that lasts as long as replicas are being made, however large they are.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaWait {
    fewest_missing: Option<u64>,
    /// The time since the last progress in which no replica was being made.
    idle: Duration,
}

impl ReplicaWait {
    /// Records one check, `elapsed` after the previous one. False if the missing replicas are not to
    /// be expected any more.
    pub fn goes_on(&mut self, missing: u64, is_one_being_made: bool, elapsed: Duration) -> bool {
        if self.fewest_missing.is_none_or(|fewest| missing < fewest) {
            *self = ReplicaWait { fewest_missing: Some(missing), idle: Duration::ZERO };
        } else if !is_one_being_made {
            self.idle += elapsed;
        }
        self.idle < IDLE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: Duration = Duration::from_secs(23);

    #[test]
    fn a_long_copy_is_waited_for() {
        let mut wait = ReplicaWait::default();
        assert!((0..100).all(|_| wait.goes_on(3, true, HALF)));
    }

    #[test]
    fn attempts_that_fail_do_not_prolong_the_wait() {
        let mut wait = ReplicaWait::default();
        let checks = [false, false, true, false].map(|is_made| wait.goes_on(3, is_made, HALF));
        assert_eq!(checks, [true, true, true, false]);
    }

    #[test]
    fn only_fewer_missing_replicas_than_ever_are_progress() {
        let mut wait = ReplicaWait::default();
        let checks = [3, 3, 2, 3, 2].map(|missing| wait.goes_on(missing, false, HALF));
        assert_eq!(checks, [true, true, true, true, false]);
    }
}
