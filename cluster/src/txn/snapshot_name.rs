//! Which portals of a node session read with the same snapshot. Their names say so: that
//! costs no message, and a statement that needs one portal pays nothing for it.

/// No user may give such a name to what a node prepares.
const PREFIX: &str = "shardman_";
const NEWEST: &str = "_newest";
const CHANGE: &str = "_change";

/// The name of the snapshot that a statement has on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotName {
    /// The slot in which the other node keeps the snapshot; one for each snapshot in use.
    pub place: usize,
    /// Never given twice in a session; the snapshot before it at this place is out of use.
    pub number: u64,
}

impl SnapshotName {
    /// The name of a portal that reads with this snapshot; `portal` is its own.
    pub fn portal(self, portal: &str) -> String {
        format!("{PREFIX}{}_{}_{portal}", self.place, self.number)
    }

    /// The name of a portal that locks one row, found where the statement has read it, in whatever version it is by
    /// now.
    pub fn portal_for_newest(self, portal: &str) -> String {
        self.portal(portal) + NEWEST
    }

    /// Whether a portal was named by [`SnapshotName::portal_for_newest`].
    pub fn is_for_newest(portal: &str) -> bool {
        portal.ends_with(NEWEST) && SnapshotName::of_portal(portal).is_some()
    }

    /// The name of a portal that writes, and finds its rows with this snapshot. Others that write take a new one.
    pub fn portal_for_change(self, portal: &str) -> String {
        self.portal(portal) + CHANGE
    }

    /// Whether a portal was named by [`SnapshotName::portal_for_change`].
    pub fn is_for_change(portal: &str) -> bool {
        portal.ends_with(CHANGE) && SnapshotName::of_portal(portal).is_some()
    }

    /// The snapshot that a portal of this name reads with, if it says so.
    pub fn of_portal(name: &str) -> Option<SnapshotName> {
        let mut parts = name.strip_prefix(PREFIX)?.splitn(3, '_');
        let place = parts.next()?.parse().ok().filter(|place| *place < MAX_PLACES)?;
        let number = parts.next()?.parse().ok()?;
        parts.next()?;
        Some(SnapshotName { place, number })
    }
}

/// So many statements of one session inside each other share snapshots; more would have
/// run out of stack.
const MAX_PLACES: usize = 65_536;

#[cfg(test)]
mod tests {
    use super::SnapshotName;

    #[test]
    fn a_portals_name_says_what_it_reads_with() {
        let name = SnapshotName { place: 2, number: 17 };
        assert_eq!(SnapshotName::of_portal(&name.portal("p45")), Some(name));
        assert!(!SnapshotName::is_for_newest(&name.portal("p45")));
        let newest = name.portal_for_newest("p45");
        assert!(SnapshotName::is_for_newest(&newest) && !SnapshotName::is_for_newest("x_newest"));
        assert_eq!(SnapshotName::of_portal(&newest), Some(name));
        let change = name.portal_for_change("p45");
        assert!(SnapshotName::is_for_change(&change) && !SnapshotName::is_for_change(&newest));
        assert_eq!(SnapshotName::of_portal(&change), Some(name));
        for other in ["", "p45", "shardman_", "shardman_2_17", "shardman_2_x_p1", "shardman_-1_1_p"]
        {
            assert_eq!(SnapshotName::of_portal(other), None, "{other}");
        }
        let far = SnapshotName { place: usize::MAX, number: 1 }.portal("p1");
        assert_eq!(SnapshotName::of_portal(&far), None, "memory is not asked for at its word");
    }
}
