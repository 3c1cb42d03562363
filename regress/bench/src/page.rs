//! The page: the prose of the template, with results in the place of its `{{slot}}` lines.

use std::collections::BTreeMap;

const TEMPLATE: &str = include_str!("../performance.md.in");

/// The Markdown for each slot that has been measured.
pub type Results = BTreeMap<&'static str, String>;

/// The slots that are command lines of this program, each with the name of its subject.
pub fn commands<'a>() -> impl Iterator<Item = (&'a str, &'static str)> {
    let slots = TEMPLATE.lines().filter_map(slot);
    slots.filter_map(|line| Some((line.strip_prefix("bench ")?.split(' ').next()?, line)))
}

/// The text of the page. Unless it `is_whole`, it has only the sections with results.
pub fn text(results: &Results, is_whole: bool) -> String {
    let has_result =
        |section: &str| section.lines().filter_map(slot).any(|name| results.contains_key(name));
    let fill = |line| match slot(line) {
        Some(name) => results.get(name).map_or("**Not measured.**", |text| text.trim_end()),
        None => line,
    };
    let sections = TEMPLATE.split("\n## ").enumerate();
    sections
        .filter(|(at, section)| is_whole || *at == 0 || has_result(section))
        .map(|(_, section)| section.lines().flat_map(|line| [fill(line), "\n"]).collect())
        .collect::<Vec<String>>()
        .join("\n## ")
}

fn slot(line: &str) -> Option<&str> {
    line.strip_prefix("{{")?.strip_suffix("}}")
}
