//! Telling rows that really differ from those that a transaction is just changing.
//!
//! The two sides are read at different moments, so a row that is being written is on one of them
//! only. Between two readings the caller waits until every transaction that one side shows has
//! reached the other. Take a row version that the left side has in three readings in a row. Its
//! insertion has reached the right side before the second reading; and had its deletion reached
//! the right side by then, the third reading of the left side would lack it. So if the right side
//! lacks it in the second reading, no transaction explains that.

use std::collections::{BTreeMap, BTreeSet};

use super::buckets::{Bucket, bucket_of};

/// In how many readings in a row both sides must be unchanged.
const UNCHANGED_READINGS: u32 = 3;
/// Rows that are rewritten constantly are never unchanged. They count as different after this many readings.
const MOST_READINGS: u32 = 30;

/// The rows of one side that have one digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The number of rows.
    pub count: u64,
    /// The rows' key or values, for display.
    pub label: String,
    /// Changes when one of them is written.
    pub versions: String,
}

/// One reading of one side, by digests.
#[derive(Debug, Default)]
pub struct Observation(BTreeMap<i64, Seen>);

impl Observation {
    /// Adds what one node has.
    pub fn add(&mut self, digest: i64, seen: Seen) {
        let all = self.0.entry(digest).or_default();
        all.count += seen.count;
        all.label = seen.label;
        all.versions += &seen.versions;
    }

    fn of(&self, digest: i64) -> Seen {
        self.0.get(&digest).cloned().unwrap_or_default()
    }
}

/// A row that is not the same on both sides.
#[derive(Debug, PartialEq, Eq)]
pub struct Difference {
    /// The row's key, or its values.
    pub label: String,
    /// How many of the rows with this label the left side has, and the right side not as often.
    pub left: u64,
    /// How many of the rows with this label the right side has, and the left side not as often.
    pub right: u64,
    /// Whether the sides have rows with this label and other values.
    pub has_other_values: bool,
}

impl Difference {
    /// A sentence about it; `left` and `right` name the sides, as in "the copy on node 1".
    pub fn describe(&self, left: &str, right: &str) -> String {
        let label = &self.label;
        match (self.left, self.right) {
            (_, 0) => format!("Row {label} is in {left}, but not in {right}."),
            (0, _) => format!("Row {label} is in {right}, but not in {left}."),
            _ if self.has_other_values => {
                format!("Row {label} has other values in {right} than in {left}.")
            }
            (here, there) => {
                format!("The count of row {label} is {here} in {left}, and {there} in {right}.")
            }
        }
    }
}

#[derive(Debug)]
struct Suspect {
    sides: (Seen, Seen),
    unchanged_readings: u32,
}

/// The rows that have differed in every reading so far.
#[derive(Debug)]
pub struct Suspects {
    by_digest: BTreeMap<i64, Suspect>,
    readings: u32,
}

impl Suspects {
    /// Finds the suspects of the first reading.
    pub fn new(left: &Observation, right: &Observation) -> Suspects {
        let suspect = |digest: &i64| {
            let sides = (left.of(*digest), right.of(*digest));
            let differs = sides.0.count != sides.1.count;
            differs.then_some((*digest, Suspect { sides, unchanged_readings: 1 }))
        };
        let by_digest = left.0.keys().chain(right.0.keys()).filter_map(suspect).collect();
        Suspects { by_digest, readings: 1 }
    }

    /// The buckets that have to be read again, or `None` if all is decided.
    pub fn to_read_again(&self) -> Option<Vec<Bucket>> {
        let is_open = |suspect: &Suspect| suspect.unchanged_readings < UNCHANGED_READINGS;
        if self.readings >= MOST_READINGS || !self.by_digest.values().any(is_open) {
            return None;
        }
        let buckets: BTreeSet<_> = self.by_digest.keys().copied().map(bucket_of).collect();
        Some(buckets.into_iter().collect())
    }

    /// Takes another reading into account.
    pub fn observe(&mut self, left: &Observation, right: &Observation) {
        self.readings += 1;
        self.by_digest.retain(|digest, suspect| {
            let sides = (left.of(*digest), right.of(*digest));
            let earlier = if sides == suspect.sides { suspect.unchanged_readings } else { 0 };
            *suspect = Suspect { sides, unchanged_readings: earlier + 1 };
            suspect.sides.0.count != suspect.sides.1.count
        });
    }

    /// The label of each row that is left, and how many such rows each side has.
    pub fn into_rows(self) -> impl Iterator<Item = (String, u64, u64)> {
        self.by_digest.into_values().map(|Suspect { sides: (left, right), .. }| {
            (if left.count > 0 { left.label } else { right.label }, left.count, right.count)
        })
    }
}

impl Difference {
    /// Puts the two versions of a changed row, which have different digests, together.
    pub fn of_rows(rows: impl IntoIterator<Item = (String, u64, u64)>) -> Vec<Difference> {
        let mut by_label = BTreeMap::<String, Difference>::new();
        for (label, left, right) in rows {
            by_label
                .entry(label.clone())
                .and_modify(|known| {
                    (known.left, known.right) = (known.left + left, known.right + right);
                    known.has_other_values = true;
                })
                .or_insert(Difference { label, left, right, has_other_values: false });
        }
        by_label.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows as digest, label and version.
    fn side(rows: &[(i64, &str, &str)]) -> Observation {
        let mut observation = Observation::default();
        for (digest, label, version) in rows {
            let (label, versions) = (label.to_string(), version.to_string());
            observation.add(*digest, Seen { count: 1, label, versions });
        }
        observation
    }

    /// The sentences, and the number of readings that they took.
    fn compare(read: impl Fn(u32) -> (Observation, Observation)) -> (Vec<String>, u32) {
        let (left, right) = read(1);
        let (mut suspects, mut readings) = (Suspects::new(&left, &right), 1);
        while suspects.to_read_again().is_some() {
            readings += 1;
            let (left, right) = read(readings);
            suspects.observe(&left, &right);
        }
        let differences = Difference::of_rows(suspects.into_rows());
        (differences.iter().map(|it| it.describe("A", "B")).collect(), readings)
    }

    #[test]
    fn lasting_differences_are_named_after_three_readings() {
        let (found, readings) = compare(|_| {
            let left = side(&[(1, "(1)", "a"), (2, "(2)", "b"), (4, "(4)", "c"), (6, "(6)", "d")]);
            let right = side(&[(3, "(3)", "e"), (5, "(4)", "f"), (6, "(6)", "g"), (6, "(6)", "h")]);
            (left, right)
        });
        let expected = [
            "Row (1) is in A, but not in B.",
            "Row (2) is in A, but not in B.",
            "Row (3) is in B, but not in A.",
            "Row (4) has other values in B than in A.",
            "The count of row (6) is 1 in A, and 2 in B.",
        ];
        assert_eq!((found, readings), (expected.map(String::from).to_vec(), 3));
    }

    #[test]
    fn a_row_that_is_seen_between_its_insertion_and_its_deletion_is_no_difference() {
        // The right side has it only between the first two readings.
        let (found, _) = compare(|reading| match reading {
            1 | 2 => (side(&[(1, "(1)", "a")]), side(&[])),
            _ => (side(&[]), side(&[])),
        });
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn a_row_that_is_written_again_is_watched_from_the_start() {
        let (found, readings) = compare(|reading| match reading {
            1..=5 => (side(&[(1, "(1)", &reading.to_string())]), side(&[])),
            _ => (side(&[(1, "(1)", "last")]), side(&[(1, "(1)", "last")])),
        });
        assert_eq!((found.len(), readings), (0, 6));
    }

    #[test]
    fn a_missing_row_that_is_rewritten_all_the_time_is_named_in_the_end() {
        let (found, readings) =
            compare(|reading| (side(&[(1, "(1)", &reading.to_string())]), side(&[])));
        assert_eq!((found.len(), readings), (1, MOST_READINGS));
    }
}
