//! Which of the planners' rewrites and reasons for declining the drawn statements reach.
//!
//! The planners report both at level DEBUG. The full list is read from their source, so a new one cannot be forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fmt, fs};

const PLANNERS: [&str; 2] = ["../fdw/src/router", "../fdw/src/node_statement"];
/// The calls whose first argument names a rewrite or a reason, and what its text begins with.
const CALLS: [(&str, &str); 3] =
    [("refuse(", "\""), ("not_supported(", "\""), ("debug2!(", "\"rewrite: ")];

/// Guards against an older release, a damaged catalogue or a mistake of an earlier step, which no statement reaches.
const GUARDS: &[&str] = &[
    "the extension here is too old to ask for the state of an aggregate",
    "the table is not partitioned by hash of columns",
    "the table's partitions are not all there",
    "a key column's type has no extended hash function",
    "it is a command that is not routed",
    "it writes",
    "it reads a table with ONLY",
    "it refers to a query around it",
    "its FROM contains more than tables and joins",
    "it computes a new default value for each of its rows",
    "its new rows are checked by a policy",
    "it has a clause that cannot be divided among the nodes",
    "a table whose rows are exchanged stands in it more than once",
];

/// For each rewrite and reason, the number of statements that have reached it.
pub struct Coverage(BTreeMap<String, usize>);

impl Coverage {
    /// Lists the rewrites and reasons, none of which is reached yet.
    pub fn of_planners() -> anyhow::Result<Coverage> {
        let mut pending =
            Vec::from(PLANNERS.map(|it| Path::new(env!("CARGO_MANIFEST_DIR")).join(it)));
        let mut counts = BTreeMap::new();
        while let Some(path) = pending.pop() {
            if path.is_file() {
                counts
                    .extend(named_in(&fs::read_to_string(path)?).map(|name| (name.to_owned(), 0)));
            } else {
                for entry in fs::read_dir(path)? {
                    pending.push(entry?.path());
                }
            }
        }
        for guard in GUARDS {
            anyhow::ensure!(counts.remove(*guard).is_some(), "no planner declines because {guard}");
        }
        Ok(Coverage(counts))
    }

    /// Counts the debug messages of one statement.
    pub fn count(&mut self, messages: &BTreeSet<String>) {
        for name in
            BTreeSet::from_iter(messages.iter().filter_map(|it| Some(it.split_once(": ")?.1)))
        {
            if let Some(count) = self.0.get_mut(name) {
                *count += 1;
            }
        }
    }

    /// The rewrites and reasons that no statement has reached.
    fn missed(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, count)| **count == 0).map(|(name, _)| name.as_str()).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, count)| writeln!(f, "{count:8} {name}"))?;
        write!(
            f,
            "{} of {} rewrites and reasons reached",
            self.0.len() - self.missed().len(),
            self.0.len()
        )
    }
}

fn named_in(source: &str) -> impl Iterator<Item = &str> {
    CALLS.into_iter().flat_map(move |(call, start)| {
        let arguments = source.split(call).skip(1);
        arguments
            .filter_map(move |it| Some(it.trim_start().strip_prefix(start)?.split_once('"')?.0))
    })
}

#[test]
fn a_statement_counts_once_for_each_reason() {
    let mut coverage = Coverage::of_planners().unwrap();
    coverage.count(
        &["declined: it locks rows", "not divided: it locks rows", "other: text"]
            .map(String::from)
            .into(),
    );
    assert_eq!(coverage.0.values().sum::<usize>(), 1);
    assert!(!coverage.missed().contains(&"it locks rows"));
    assert!(coverage.missed().contains(&"nodes exchange rows"));
}
