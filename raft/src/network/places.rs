//! What is kept for each peer at each of its addresses.

use std::collections::{HashMap, HashSet};

use cluster::NodeId;

/// A node and a connection string.
pub(crate) type Place = (NodeId, String);

/// A value for each place that was asked for, as long as no member has left that place.
pub(super) struct ByPlace<T> {
    kept: HashMap<Place, T>,
    /// Where the members are.
    present: HashSet<Place>,
    /// Where members were. A call that comes late must leave no connection there: it would stay forever, and with the
    /// sslmode from before.
    former: HashSet<Place>,
}

impl<T: Clone> ByPlace<T> {
    pub(super) fn new() -> Self {
        ByPlace { kept: HashMap::new(), present: HashSet::new(), former: HashSet::new() }
    }

    /// The value of a place, made if there is none.
    pub(super) fn get(&mut self, place: Place, make: impl FnOnce() -> T) -> T {
        if self.former.contains(&place) {
            return make();
        }
        self.kept.entry(place).or_insert_with(make).clone()
    }

    /// Drops the values of all other places.
    pub(super) fn keep(&mut self, members: HashSet<Place>) {
        self.former.extend(self.present.drain());
        self.former.retain(|place| !members.contains(place));
        self.kept.retain(|place, _| members.contains(place));
        self.present = members;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_kept_where_a_member_was_until_it_is_there_again() {
        let at = |host: &str| (NodeId(2), host.to_owned());
        let mut values = ByPlace::new();
        assert_eq!(values.get(at("old"), || 1), 1);
        values.keep([at("old")].into());
        assert_eq!(values.get(at("old"), || 2), 1);

        values.keep([at("new")].into());
        assert_eq!([3, 4].map(|made| values.get(at("old"), || made)), [3, 4]);

        values.keep([at("old")].into());
        assert_eq!([5, 6].map(|made| values.get(at("old"), || made)), [5, 5]);
    }
}
