//! The periods in which this process was stalled.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The number of pauses that are remembered.
const REMEMBERED: usize = 256;

/// The periods in which this process was stopped, got no CPU, or led without hearing a majority. They do not count as
/// silence of its peers.
#[derive(Default)]
pub(super) struct Pauses(VecDeque<(Instant, Duration)>);

impl Pauses {
    /// Records a pause of `length` that has just ended. One that follows the last without a gap extends it.
    pub(super) fn record(&mut self, now: Instant, length: Duration) {
        if length.is_zero() {
            return;
        }
        if let Some((end, before)) = self.0.back_mut()
            && *end + length >= now
        {
            (*end, *before) = (now, *before + now.duration_since(*end));
            return;
        }
        if self.0.len() == REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back((now, length));
    }

    /// For how long this process has listened since `since`.
    pub(super) fn silence(&self, since: Instant, now: Instant) -> Duration {
        let later = self.0.iter().filter(|(end, _)| *end > since);
        let deaf: Duration =
            later.map(|(end, length)| (*length).min(end.duration_since(since))).sum();
        now.duration_since(since).saturating_sub(deaf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_pause_makes_nobody_silent() {
        let start = Instant::now();
        let mut pauses = Pauses::default();
        pauses.record(start + 30 * SECOND, 25 * SECOND);
        assert_eq!(pauses.silence(start, start + 31 * SECOND), 6 * SECOND);
        assert_eq!(pauses.silence(start + 30 * SECOND, start + 31 * SECOND), SECOND);
        // Only what of the pause came after the last word.
        assert_eq!(pauses.silence(start + 20 * SECOND, start + 31 * SECOND), SECOND);
    }

    #[test]
    fn a_long_pause_that_is_recorded_in_pieces_is_remembered_whole() {
        let start = Instant::now();
        let mut pauses = Pauses::default();
        (1..=1000).for_each(|check| pauses.record(start + check * SECOND, SECOND));
        assert_eq!(pauses.silence(start, start + 1001 * SECOND), SECOND);
    }

    #[test]
    fn many_short_pauses_do_not_hide_who_is_silent() {
        let start = Instant::now();
        let mut pauses = Pauses::default();
        // Every look is half as late again as it should be.
        for look in 1..=100 {
            pauses.record(start + look * SECOND, SECOND / 2);
        }
        assert_eq!(pauses.silence(start, start + 100 * SECOND), 50 * SECOND);
    }
}
