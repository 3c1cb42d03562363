//! What a node's supervisor remembers between two checks of its followers, and what it concludes from the node's lease.
//! The server and the simulator report what they see, and carry out the steps of `standby_sync`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::standby_sync::{Follower, Seen, Step, next_step};

/// The state of a node's lease, as far as its followers are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lease {
    /// The node has its lease, has not had one yet, or cannot fail over.
    Held,
    /// It has expired, too recently for a failover to have begun.
    Lost,
    /// It has expired so long ago that a follower may have been promoted. The number tells this expiry from others.
    MayBeFailedOver(u64),
}

/// What the supervisor has to do before it looks at the followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precaution {
    /// Nothing.
    None,
    /// Take no step: the clients are still there, so their commits must go on waiting.
    Hold,
    /// Terminate the clients. What they read could be outdated, and the next step may release commits that are lost.
    TerminateClients,
}

/// A follower that the server should have, and how PostgreSQL replicates to it.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a> {
    /// As in [`Follower`].
    pub name: &'a str,
    /// As in [`Follower`].
    pub is_wanted: bool,
    /// As in [`Follower`].
    pub is_in_sync: bool,
    /// As in [`Follower`].
    pub is_down: bool,
    /// As in [`Follower`].
    pub flushed: Option<u64>,
    /// Whether it is connected, and commits wait for it.
    pub is_waited_for: bool,
}

/// What earlier checks have found about one follower.
#[derive(Debug)]
struct SeenBefore {
    waits_since: Option<u64>,
    /// When the follower last had all WAL that had been written at the preceding check.
    confirmed: Duration,
}

/// The state of one supervisor process.
#[derive(Debug, Default)]
pub struct Supervisor {
    /// The expiry for which the clients were terminated, if the last check has found it.
    terminated_for: Option<u64>,
    /// The end of the flushed WAL at the last check.
    written: u64,
    seen: BTreeMap<String, SeenBefore>,
    last_note: u64,
    /// False at first, since an earlier process may have sent a note whose outcome is unknown.
    is_note_answered: bool,
}

impl Supervisor {
    /// To be called after the log was read, which may show a failover, and before each step.
    pub fn check_lease(&mut self, lease: Lease) -> Precaution {
        // The node may have had a lease between two checks, and new clients with it.
        let expiry = if let Lease::MayBeFailedOver(expiry) = lease { Some(expiry) } else { None };
        let is_new = std::mem::replace(&mut self.terminated_for, expiry) != expiry;
        match lease {
            Lease::Lost => Precaution::Hold,
            Lease::MayBeFailedOver(_) if is_new => Precaution::TerminateClients,
            _ => Precaution::None,
        }
    }

    /// Whether the node may have failed over at the last check of its lease.
    pub fn is_cut_off(&self) -> bool {
        self.terminated_for.is_some()
    }

    /// Adds what earlier checks have found to the `listed` followers. `written` is the end of the flushed WAL, read
    /// before they were listed, and `now` is the time since any fixed moment.
    pub fn observe<'a>(
        &mut self,
        listed: &[Listed<'a>],
        written: u64,
        now: Duration,
    ) -> Vec<Follower<'a>> {
        self.seen.retain(|name, _| listed.iter().any(|it| it.name == name));
        let written_before = std::mem::replace(&mut self.written, written);
        let observe = |listed: &Listed<'a>| {
            let Listed { name, is_wanted, is_in_sync, is_down, flushed, is_waited_for } = *listed;
            let new = SeenBefore { waits_since: None, confirmed: now };
            let before = self.seen.entry(name.to_owned()).or_insert(new);
            if flushed.is_some_and(|flushed| flushed >= written_before) {
                before.confirmed = now;
            }
            before.waits_since = is_waited_for.then(|| before.waits_since.unwrap_or(written));
            Follower {
                name,
                is_wanted,
                is_in_sync,
                is_down,
                has_news: false,
                waits_since: before.waits_since,
                flushed,
                silent: now.saturating_sub(before.confirmed),
                is_leased: false,
            }
        };
        listed.iter().map(observe).collect()
    }

    /// The next step for the followers that were just observed. `names` is `synchronous_standby_names`.
    pub fn next_step(&self, names: &str, followers: &[Follower<'_>]) -> Step {
        let (written, is_note_open) = (self.written, !self.is_note_answered);
        next_step(&Seen { names, written, is_note_open, followers })
    }

    /// The number for a note that is about to be proposed. `noted` is the highest one that the log has.
    pub fn begin_note(&mut self, noted: u64) -> u64 {
        (self.last_note, self.is_note_answered) = (self.last_note.max(noted) + 1, false);
        self.last_note
    }

    /// Records that the log has applied or refused the last note.
    pub fn end_note(&mut self) {
        self.is_note_answered = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_terminated_once_in_each_outage_and_before_any_step() {
        let mut supervisor = Supervisor::default();
        for _ in 0..2 {
            let leases =
                [Lease::Held, Lease::Lost, Lease::MayBeFailedOver(1), Lease::MayBeFailedOver(1)];
            assert_eq!(
                leases.map(|lease| supervisor.check_lease(lease)),
                [
                    Precaution::None,
                    Precaution::Hold,
                    Precaution::TerminateClients,
                    Precaution::None
                ]
            );
        }
    }

    #[test]
    fn clients_are_terminated_again_after_a_lease_that_no_check_has_seen() {
        let mut supervisor = Supervisor::default();
        let precautions =
            [1, 2].map(|expiry| supervisor.check_lease(Lease::MayBeFailedOver(expiry)));
        assert_eq!(precautions, [Precaution::TerminateClients; 2]);
    }

    #[test]
    fn a_follower_is_silent_while_it_lacks_what_was_written_before_the_last_check() {
        let mut supervisor = Supervisor::default();
        let mut check = |second, written, flushed| {
            let flushed = Some(flushed);
            let listed = Listed {
                name: "a",
                is_wanted: true,
                is_in_sync: true,
                is_down: false,
                flushed,
                is_waited_for: true,
            };
            let [seen] = supervisor.observe(&[listed], written, Duration::from_secs(second))[..]
            else {
                panic!("one follower");
            };
            (seen.silent.as_secs(), seen.waits_since)
        };
        assert_eq!(check(1, 10, 5), (0, Some(10)));
        assert_eq!(check(2, 20, 10), (0, Some(10)));
        assert_eq!(check(3, 30, 19), (1, Some(10)));
        assert_eq!(check(4, 30, 30), (0, Some(10)));
    }
}
