//! Each row of the tables in `docs/limits.md` has a test, and each refusal (0A000) in the source has a row.
//!
//! A row ends with an HTML comment, whose entries are separated by `; `:
//!
//! - `test: module::function` names a test in `tests/servers`.
//! - `case: text` names a case in `tests/servers/limits.rs` by a part of it, and claims the messages with that text.
//! - `error: text` claims the messages with that text, as the error reference prints them.
//! - `file: path` claims a source file whose messages are composed at run time.

use std::fs;
use std::path::Path;

use crate::errors::{refusals, sources};

/// Refusals that limit no statement of a user: guards of internal functions, checks that should never fail, and work
/// that has a fallback.
const NO_LIMITS: [&str; 6] = [
    "outside of a statement from another node",
    "this function is for ",
    "cannot return the state of an aggregate",
    "cannot copy … in batches",
    "cannot send the password of a role",
    "written by another version of shardman",
];

/// Files that name the SQLSTATE without refusing anything.
const NO_REFUSALS: [&str; 2] = ["pg/src/error/report.rs", "entry/coming_from/hints.rs"];

const PAGE: &str = include_str!("../../docs/limits.md");
const CASES: &str = include_str!("../tests/servers/limits.rs");

fn rows() -> impl Iterator<Item = &'static str> {
    PAGE.lines().filter(|line| line.starts_with("| ") && !line.ends_with("| refused |"))
}

/// The entries of one kind in a row's comment.
fn entries<'a>(row: &'a str, kind: &str) -> Vec<&'a str> {
    let comment = row.split_once("<!-- ").and_then(|(_, rest)| rest.strip_suffix(" --> |"));
    let entries = comment.into_iter().flat_map(|comment| comment.split("; "));
    entries.filter_map(|entry| entry.strip_prefix(kind)?.strip_prefix(": ")).collect()
}

fn is_test(name: &str) -> bool {
    let Some((module, function)) = name.rsplit_once("::") else { return false };
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/servers");
    let module = tests.join(module.replace("::", "/"));
    [module.with_extension("rs"), module.join("mod.rs")].iter().any(|file| {
        fs::read_to_string(file).is_ok_and(|it| it.contains(&format!("#[test]\nfn {function}(")))
    })
}

#[test]
fn each_row_has_a_test() {
    let mut missing = Vec::new();
    for row in rows() {
        let (tests, cases) = (entries(row, "test"), entries(row, "case"));
        if tests.is_empty() && cases.is_empty() {
            missing.push(row);
        }
        missing.extend(tests.into_iter().filter(|test| !is_test(test)));
        missing.extend(cases.into_iter().filter(|case| !CASES.contains(case)));
    }
    assert!(missing.is_empty(), "docs/limits.md: there is no test for {missing:#?}");
}

#[test]
fn each_refusal_has_a_row() {
    let all = |kind| rows().flat_map(move |row| entries(row, kind));
    let texts: Vec<_> = all("error").chain(all("case")).chain(NO_LIMITS).collect();
    let files: Vec<_> = all("file").chain(NO_REFUSALS).collect();
    let mut stale: Vec<_> = all("error").chain(NO_LIMITS).chain(files.clone()).collect();
    let mut unclaimed = Vec::new();
    for (path, source) in sources() {
        let messages = refusals(&source);
        let refuses = source.contains("FEATURE_NOT_SUPPORTED") || source.contains("not_supported(");
        if refuses && messages.is_empty() && !files.iter().any(|file| path.ends_with(file)) {
            unclaimed.push(path.display().to_string());
        }
        stale.retain(|it| !path.ends_with(it) && !messages.iter().any(|text| text.contains(it)));
        unclaimed
            .extend(messages.into_iter().filter(|it| !texts.iter().any(|text| it.contains(text))));
    }
    assert!(unclaimed.is_empty(), "docs/limits.md has no row for {unclaimed:#?}");
    assert!(stale.is_empty(), "the source has no refusal for {stale:#?}");
}
