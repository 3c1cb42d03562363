//! What a node's server does about those that receive its changes, step by step: its standby, and
//! nodes with replicas of its partitions.
//!
//! The order keeps commits safe: they wait for a follower before the log marks it as in sync, and the log removes that
//! mark before they stop waiting for it.

use std::time::Duration;

use crate::digits::parse_digits;

/// A node continues without a follower that has confirmed nothing for this long.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// A node continues without a disconnected follower after this time.
pub const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node continues without a silent follower whose own node is marked down after this time. The failover of that node
/// commits here, and would otherwise wait for it.
const DOWN_TIMEOUT: Duration = Duration::from_millis(200);
/// A follower that lacks more than this many bytes of WAL catches up before commits wait for it.
const MAX_LAG: u64 = 16 * 1024 * 1024;

/// The observed state of the server and its followers.
#[derive(Clone, Copy, Debug)]
pub struct Seen<'a> {
    /// PostgreSQL's setting `synchronous_standby_names`.
    pub names: &'a str,
    /// Where the server's WAL ends.
    pub written: u64,
    /// Whether the log may yet mark a follower as in sync, because the answer to a report was lost.
    pub is_note_open: bool,
    /// The followers that the server should have.
    pub followers: &'a [Follower<'a>],
}

/// A server that receives the changes.
#[derive(Clone, Copy, Debug)]
pub struct Follower<'a> {
    /// The name under which the follower connects.
    pub name: &'a str,
    /// Whether commits are to wait for it once it has caught up.
    pub is_wanted: bool,
    /// Whether the log calls it in sync.
    pub is_in_sync: bool,
    /// Whether it is a node that the log has marked down.
    pub is_down: bool,
    /// Whether something else about the follower has to be reported to the log.
    pub has_news: bool,
    /// Whether commits have waited for it since a moment that this server remembers, and where its
    /// WAL ended then.
    pub waits_since: Option<u64>,
    /// Up to where it has the changes on disk; none while it does not receive any.
    pub flushed: Option<u64>,
    /// For how long the follower has not confirmed what was written.
    pub silent: Duration,
    /// Whether the follower answers readers by itself: it was told that commits wait for it a moment longer.
    pub is_leased: bool,
}

impl Follower<'_> {
    fn is_lost(&self) -> bool {
        let timeout = match self.flushed {
            _ if self.is_down => DOWN_TIMEOUT,
            Some(_) => SILENCE_TIMEOUT,
            None => DISCONNECT_TIMEOUT,
        };
        !self.is_wanted || self.silent > timeout
    }
}

/// Whether commits are to wait for a node's standby. One that got in sync while its node is marked down would be promoted,
/// although the node is about to return.
pub fn is_standby_wanted(is_in_sync: bool, is_node_active: bool) -> bool {
    is_in_sync || is_node_active
}

/// Whether a follower may be told that commits wait for it a moment longer.
pub fn may_be_leased(names: &str, follower: &Follower) -> bool {
    let is_named = names_in(names).is_some_and(|names| names.iter().any(|it| it == follower.name));
    follower.is_in_sync && is_named && !follower.is_lost()
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing, for the moment.
    Wait,
    /// Give `synchronous_standby_names` this value; none for PostgreSQL's default.
    SetNames(Option<String>),
    /// Record in the log that this follower is in sync, or not in sync.
    Note(String, bool),
    /// Terminate this follower's WAL sender. Commits still wait for it, because it reads no new settings while it waits
    /// for a lock, which one of these commits may hold.
    Disconnect(String),
}

/// The value of `synchronous_standby_names` that has commits wait for all followers of these names;
/// none without any.
pub fn names_for(names: &[&str]) -> Option<String> {
    let quoted = names.iter().map(|name| format!("\"{}\"", name.replace('"', "\"\"")));
    let quoted: Vec<_> = quoted.collect();
    (!names.is_empty()).then(|| format!("FIRST {} ({})", names.len(), quoted.join(", ")))
}

/// The names in a value that [`names_for`] makes; none if it is a setting of a user.
fn names_in(value: &str) -> Option<Vec<String>> {
    if value.is_empty() {
        return Some(Vec::new());
    }
    let (count, list) = value.strip_prefix("FIRST ")?.split_once(" (\"")?;
    let names = list.strip_suffix("\")")?.split("\", \"").map(|name| name.replace("\"\"", "\""));
    let names: Vec<_> = names.collect();
    (parse_digits(count) == Some(names.len())).then_some(names)
}

/// Whether the value is one that [`names_for`] makes, and no setting of a user.
pub fn is_ours(names: &str) -> bool {
    !names.is_empty() && names_in(names).is_some()
}

/// The next step towards followers in sync, or without those that are lost.
pub fn next_step(seen: &Seen) -> Step {
    let named = names_in(seen.names);
    let is_named = |follower: &Follower| {
        named.as_ref().is_some_and(|names| names.iter().any(|name| name == follower.name))
    };
    let note = |follower: &Follower, is_in_sync| Step::Note(follower.name.to_owned(), is_in_sync);
    for follower in seen.followers.iter().filter(|follower| follower.is_in_sync) {
        // Somebody may have changed the setting: commits may be missing there by now.
        if follower.is_lost() || !is_named(follower) {
            return if follower.is_leased { Step::Wait } else { note(follower, false) };
        }
        if follower.has_news {
            return note(follower, true);
        }
    }
    let Some(names) = &named else { return Step::Wait };
    let is_wanted = |follower: &&Follower| match (follower.is_in_sync, is_named(follower)) {
        (true, _) => true,
        (false, true) => !follower.is_lost(),
        (false, false) => {
            let is_close =
                follower.flushed.is_some_and(|it| it.saturating_add(MAX_LAG) >= seen.written);
            is_close && !follower.is_lost()
        }
    };
    let lost = seen.followers.iter().find(|it| is_named(it) && !is_wanted(it));
    if let Some(follower) = lost.filter(|_| seen.is_note_open) {
        return note(follower, false);
    }
    let wanted: Vec<_> = seen.followers.iter().filter(is_wanted).map(|it| it.name).collect();
    if *names != wanted {
        return Step::SetNames(names_for(&wanted));
    }
    let is_stuck =
        |it: &&Follower| !is_named(it) && it.waits_since.is_some() && it.silent > SILENCE_TIMEOUT;
    if let Some(follower) = seen.followers.iter().find(is_stuck) {
        return Step::Disconnect(follower.name.to_owned());
    }
    let caught_up = seen.followers.iter().find(|it| {
        !it.is_in_sync
            && is_named(it)
            && it.waits_since.zip(it.flushed).is_some_and(|(since, flushed)| flushed >= since)
    });
    caught_up.map_or(Step::Wait, |follower| note(follower, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWER: Follower<'static> = Follower {
        name: "s",
        is_wanted: true,
        is_in_sync: false,
        is_down: false,
        has_news: false,
        waits_since: None,
        flushed: Some(1000),
        silent: Duration::ZERO,
        is_leased: false,
    };
    const SYNCED: Follower<'static> = Follower { is_in_sync: true, ..FOLLOWER };
    const SEEN: Seen<'static> =
        Seen { names: "", written: 1000, is_note_open: false, followers: &[] };
    const OURS: &str = "FIRST 1 (\"s\")";
    const LONG: Duration = Duration::from_secs(10);

    fn step(names: &str, followers: &[Follower]) -> Step {
        next_step(&Seen { names, followers, ..SEEN })
    }

    fn noted(name: &str, is_in_sync: bool) -> Step {
        Step::Note(name.into(), is_in_sync)
    }

    #[test]
    fn commits_wait_before_the_log_calls_a_follower_in_sync() {
        assert_eq!(step("", &[FOLLOWER]), Step::SetNames(Some(OURS.into())));
        assert_eq!(step(OURS, &[FOLLOWER]), Step::Wait, "the setting is not in force");
        let waiting = Follower { waits_since: Some(1001), ..FOLLOWER };
        assert_eq!(step(OURS, &[waiting]), Step::Wait, "earlier commits may be missing");
        let caught_up = Follower { flushed: Some(1001), ..waiting };
        assert_eq!(step(OURS, &[caught_up]), noted("s", true));
        assert_eq!(step(OURS, &[SYNCED]), Step::Wait);
    }

    #[test]
    fn the_log_hears_what_is_new_of_a_follower_in_sync() {
        assert_eq!(step(OURS, &[Follower { has_news: true, ..SYNCED }]), noted("s", true));
    }

    #[test]
    fn commits_go_on_without_a_follower_only_after_the_log_has_noted_it() {
        let lost = Follower { flushed: None, silent: LONG, ..FOLLOWER };
        assert_eq!(step(OURS, &[Follower { is_in_sync: true, ..lost }]), noted("s", false));
        assert_eq!(step(OURS, &[lost]), Step::SetNames(None));
        let open = Seen { names: OURS, is_note_open: true, followers: &[lost], ..SEEN };
        assert_eq!(next_step(&open), noted("s", false));
        assert_eq!(step("", &[Follower { is_in_sync: true, ..lost }]), noted("s", false));
        assert_eq!(step("", &[lost]), Step::Wait);
    }

    #[test]
    fn commits_hardly_wait_for_a_node_that_is_marked_down() {
        let slow = Follower { silent: Duration::from_millis(500), ..SYNCED };
        assert_eq!(step(OURS, &[slow]), Step::Wait);
        assert_eq!(step(OURS, &[Follower { is_down: true, ..slow }]), noted("s", false));
        assert_eq!(step(OURS, &[Follower { is_down: true, ..SYNCED }]), Step::Wait, "it has all");
    }

    #[test]
    fn a_follower_that_answers_readers_is_not_left_out_before_it_stops() {
        let lost = Follower { silent: LONG, is_leased: true, ..SYNCED };
        assert_eq!(step(OURS, &[lost]), Step::Wait);
        assert_eq!(step(OURS, &[Follower { is_leased: false, ..lost }]), noted("s", false));
        assert!(may_be_leased(OURS, &SYNCED));
        for follower in [lost, FOLLOWER, Follower { name: "t", ..SYNCED }] {
            assert!(!may_be_leased(OURS, &follower), "{follower:?}");
        }
    }

    #[test]
    fn nobody_waits_for_a_follower_that_is_not_wanted_any_more() {
        let unwanted = Follower { is_wanted: false, ..SYNCED };
        assert_eq!(step(OURS, &[unwanted]), noted("s", false));
        let unwanted = Follower { is_in_sync: false, ..unwanted };
        assert_eq!(step(OURS, &[unwanted]), Step::SetNames(None));
        assert_eq!(step("", &[unwanted]), Step::Wait);
    }

    #[test]
    fn a_follower_that_is_far_behind_holds_up_nobody() {
        let written = 1000 + 2 * MAX_LAG;
        let far = Seen { written, followers: &[FOLLOWER], ..SEEN };
        assert_eq!(next_step(&far), Step::Wait);
        assert_eq!(step("", &[Follower { flushed: None, ..FOLLOWER }]), Step::Wait);
    }

    #[test]
    fn each_follower_comes_and_goes_for_itself() {
        let other = Follower { name: "t", ..FOLLOWER };
        let both = "FIRST 2 (\"s\", \"t\")";
        assert_eq!(step(OURS, &[SYNCED, other]), Step::SetNames(Some(both.into())));
        let caught_up = Follower { waits_since: Some(1000), ..other };
        assert_eq!(step(both, &[SYNCED, caught_up]), noted("t", true));
        let lost = Follower { silent: LONG, ..SYNCED };
        assert_eq!(step(both, &[lost, Follower { is_in_sync: true, ..other }]), noted("s", false));
        let lost = Follower { is_in_sync: false, ..lost };
        let alone = Step::SetNames(Some("FIRST 1 (\"t\")".into()));
        assert_eq!(step(both, &[lost, Follower { is_in_sync: true, ..other }]), alone);
    }

    #[test]
    fn a_users_own_setting_is_left_alone() {
        for (names, expected) in [
            ("", Step::Wait),
            ("ANY 1 (a, b)", Step::Wait),
            ("FIRST 1 (\"a\", \"b\")", Step::Wait),
            (OURS, Step::SetNames(None)),
        ] {
            assert_eq!(step(names, &[]), expected, "{names}");
        }
        assert_eq!(step("ANY 1 (a, b)", &[FOLLOWER]), Step::Wait);
        assert_eq!(step("ANY 1 (a, b)", &[SYNCED]), noted("s", false));
    }

    #[test]
    fn names_read_back() {
        for names in [vec!["a"], vec!["a\"b", "c"], vec!["a", "b", "c"]] {
            let value = names_for(&names).expect("there are some");
            assert_eq!(names_in(&value).expect("ours"), names);
        }
    }

    #[test]
    fn a_sender_that_has_missed_the_setting_is_disconnected_and_not_in_sync() {
        let step = |silent| {
            let stuck = Follower {
                name: "a",
                is_wanted: false,
                is_in_sync: false,
                is_down: false,
                has_news: false,
                waits_since: Some(1),
                flushed: Some(5),
                silent: Duration::from_secs(silent),
                is_leased: false,
            };
            next_step(&Seen { names: "", written: 9, is_note_open: false, followers: &[stuck] })
        };
        assert_eq!(step(1), Step::Wait);
        assert_eq!(step(4), Step::Disconnect("a".into()));
    }
}
