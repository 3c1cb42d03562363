//! How long a node serves without hearing a majority, and when the others may go on without it.
//!
//! A lease counts from the moment when its node asked for it. All times derive from `shardman.node_timeout`.

use std::time::Duration;

use crate::metadata::LogVersion;

/// Fewer voters have no majority without each of them: a lease would stop them all when one is lost.
pub const LEAST_VOTERS: usize = 3;

/// The settings from which the times of leases and failovers derive.
#[derive(Clone, Copy, Debug)]
pub struct Leases {
    /// A silent member is marked down after this long; never if it is zero.
    pub node_timeout: Duration,
    /// The length of a lease if the user has set one; zero for no leases.
    pub setting: Option<Duration>,
}

/// What the leader knows of the two directions of its connections with an active member. Times in which the leader did
/// not listen are left out.
#[derive(Clone, Copy, Debug)]
pub struct Directions {
    /// The time since the member last answered a call of this leader.
    pub since_answered: Duration,
    /// The time since the latest of its last request, its activation, this leader's election, and the end of a time with
    /// too few voters for leases.
    pub since_asked: Duration,
}

/// What the leader knows of an active member. Times in which the leader did not listen are left out.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    /// The time since this leader last heard the member.
    pub since_heard: Duration,
    /// The time since the later of that, this leader's election and the member's activation. Any leader has granted the
    /// member's last lease before then.
    pub since_granted: Duration,
    /// For how long the member has had a standby or replica nodes, and with them short leases.
    pub with_followers: Duration,
    /// Whether a follower is in sync, so that the member fails over when it is marked down.
    pub can_fail_over: bool,
}

impl Leases {
    /// The shorter timeout of a member that can fail over.
    pub fn failover_timeout(self) -> Duration {
        self.node_timeout * 2 / 5
    }

    /// How long a majority's confirmation stays valid; `None` for no limit.
    pub fn length(self, voters: usize, has_followers: bool) -> Option<Duration> {
        let timeout = if has_followers { self.failover_timeout() } else { self.node_timeout };
        let length = match self.setting {
            None if voters < LEAST_VOTERS => Duration::ZERO,
            None => lease_within(timeout),
            Some(length) => length,
        };
        (!length.is_zero()).then_some(length)
    }

    /// How long after the end of its lease a node with followers stops serving ordinary tables, too.
    pub fn until_fenced(self) -> Duration {
        self.until_failover() / 3
    }

    /// How long after the end of its lease a node with followers has to assume that it has failed over.
    pub fn until_failover(self) -> Duration {
        self.failover_timeout() - lease_within(self.failover_timeout())
    }

    /// Whether the leader marks a member down.
    pub fn is_lost(self, silence: Silence, voters: usize, version: LogVersion) -> bool {
        if self.node_timeout.is_zero() {
            return false;
        }
        if !silence.can_fail_over {
            return silence.since_granted > self.node_timeout;
        }
        // A node of release 0.2.0 derives its leases from three fifths of the node timeout.
        let node_timeout =
            if version < LogVersion(3) { self.node_timeout * 3 / 2 } else { self.node_timeout };
        let theirs = Leases { node_timeout, ..self };
        let short = theirs.length(voters, true).unwrap_or(self.node_timeout);
        let long = self.length(voters, false).unwrap_or_default();
        silence.since_heard > theirs.failover_timeout()
            && silence.since_granted > short
            // The last lease may be one from before the member had followers.
            && silence.since_granted.max(silence.with_followers) > long
    }

    /// Whether the leader marks a member down that it still hears, but that has stopped asking for leases. Connections
    /// fail in one direction then, so the member neither serves nor is silent. Members of release 0.2.0 do not ask while
    /// their own settings switch leases off.
    pub fn is_cut_off(
        self,
        silence: Silence,
        directions: Directions,
        voters: usize,
        version: LogVersion,
    ) -> bool {
        let Directions { since_answered, since_asked } = directions;
        let Some(longest) = self.length(voters, false) else { return false };
        if self.node_timeout.is_zero() || voters < LEAST_VOTERS || version < LogVersion(3) {
            return false;
        }
        // No lease is granted without a request.
        let since_heard = since_answered.max(since_asked);
        let in_one_direction = Silence { since_heard, since_granted: since_asked, ..silence };
        since_asked > self.node_timeout.max(longest)
            || silence.can_fail_over && self.is_lost(in_one_direction, voters, version)
    }
}

/// A lease that is over well before its node is marked down after `timeout`.
fn lease_within(timeout: Duration) -> Duration {
    timeout * 3 / 5
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DEFAULT: Leases = Leases { node_timeout: Duration::from_secs(10), setting: None };

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn silent_for(time: Duration) -> Silence {
        let with_followers = Duration::MAX;
        Silence { since_heard: time, since_granted: time, with_followers, can_fail_over: true }
    }

    fn directions(since_answered: u64, since_asked: u64) -> Directions {
        Directions { since_answered: millis(since_answered), since_asked: millis(since_asked) }
    }

    #[test]
    fn a_node_fails_over_after_four_seconds_without_one_direction_once_its_lease_is_over() {
        let is_cut_off = |since_answered, since_asked| {
            let directions = directions(since_answered, since_asked);
            DEFAULT.is_cut_off(silent_for(Duration::ZERO), directions, 3, LogVersion(3))
        };
        assert!(is_cut_off(0, 4001) && !is_cut_off(0, 4000));
        assert!(is_cut_off(4001, 2401) && !is_cut_off(4000, 2401) && !is_cut_off(60_000, 2400));
    }

    #[test]
    fn a_lease_is_wanted_where_a_majority_outlasts_the_loss_of_a_node() {
        let seconds = |voters| DEFAULT.length(voters, false).map(|lease| lease.as_secs());
        assert_eq!([1, 2, 3, 5].map(seconds), [None, None, Some(6), Some(6)]);
        assert_eq!(DEFAULT.length(3, true), Some(millis(2400)));
        // Nobody continues without a node that is cut off.
        assert_eq!(Leases { node_timeout: Duration::ZERO, ..DEFAULT }.length(3, false), None);
        let set = |setting| Leases { setting: Some(setting), ..DEFAULT };
        assert_eq!(set(millis(2000)).length(1, false), Some(millis(2000)));
        assert_eq!(set(Duration::ZERO).length(3, false), None);
    }

    #[test]
    fn a_node_that_asks_for_no_lease_is_cut_off_when_its_last_one_is_over() {
        let is_cut_off = |leases: Leases, time, voters, version| {
            let silence = Silence { can_fail_over: false, ..silent_for(Duration::ZERO) };
            leases.is_cut_off(silence, directions(0, time), voters, LogVersion(version))
        };
        assert!(is_cut_off(DEFAULT, 10_001, 3, 3) && !is_cut_off(DEFAULT, 10_000, 3, 3));
        assert!(!is_cut_off(DEFAULT, 60_000, 2, 3) && !is_cut_off(DEFAULT, 60_000, 3, 2));
        let set = |setting| Leases { setting: Some(millis(setting)), ..DEFAULT };
        assert!(is_cut_off(set(20_000), 20_001, 3, 3) && !is_cut_off(set(20_000), 20_000, 3, 3));
        assert!(!is_cut_off(set(0), 60_000, 3, 3));
        assert!(!is_cut_off(Leases { node_timeout: Duration::ZERO, ..set(2000) }, 60_000, 3, 3));
    }

    #[test]
    fn a_node_fails_over_after_four_seconds_unless_it_may_run_release_0_2_0() {
        let is_lost =
            |time, version| DEFAULT.is_lost(silent_for(millis(time)), 3, LogVersion(version));
        assert_eq!([4000, 4001].map(|time| is_lost(time, 3)), [false, true]);
        assert_eq!([6000, 6001].map(|time| is_lost(time, 2)), [false, true]);
    }

    proptest! {
        #[test]
        fn no_node_is_marked_down_while_its_lease_runs(
            granted in 0u64..12_000, heard_earlier in 0u64..5000, with_followers in 0u64..12_000,
            can_fail_over: bool, setting in prop::option::of(1u64..10_000),
        ) {
            let leases = Leases { setting: setting.map(millis), ..DEFAULT };
            let silence = Silence {
                since_heard: millis(granted + heard_earlier),
                since_granted: millis(granted),
                with_followers: millis(with_followers),
                can_fail_over,
            };
            if leases.is_lost(silence, 3, LogVersion::OURS) {
                for age in [granted, granted.max(with_followers)] {
                    let was_short = can_fail_over && age < with_followers;
                    prop_assert!(leases.length(3, was_short) < Some(millis(age)));
                }
            }
        }
    }
}
