//! Follows referenced rows whose keys one statement changes several times.
//!
//! ON UPDATE CASCADE changes all referencing rows at once, so it has to lead from a row's first key to its last.
//! The changes of different partitions come in no particular order. Within a partition they come in order and
//! keys are unique, so a change that begins where an earlier one ended is one of the same row.

use std::collections::HashMap;

use pgrx::pg_sys::Oid;

use super::lookup::{Values, without_nulls};

/// A row's key after a change, in which `None` is NULL; nothing if the row was deleted.
pub type Outcome = Option<Vec<Option<String>>>;

/// The changed rows of one statement.
#[derive(Default)]
pub struct Histories {
    /// The first key of each row, and what it has now.
    pub rows: Vec<(Values, Outcome)>,
    /// The keys that rows had in between.
    pub passed: Vec<Values>,
    /// Which of the rows has a key in a partition.
    row_by_key: HashMap<(Oid, Values), usize>,
}

impl Histories {
    /// Records that a row of the partition `from` has given up the key `old`, and is now in `to`.
    pub fn record(&mut self, [from, to]: [Oid; 2], old: Values, outcome: Outcome) {
        let known = self.row_by_key.remove(&(from, old.clone()));
        if let Some(new) = outcome.as_deref().and_then(without_nulls) {
            self.row_by_key.insert((to, new), known.unwrap_or(self.rows.len()));
        }
        match known {
            Some(at) => {
                self.rows[at].1 = outcome;
                self.passed.push(old);
            }
            None => self.rows.push((old, outcome)),
        }
    }
}
