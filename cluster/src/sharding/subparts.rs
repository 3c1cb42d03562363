//! A second level: each partition of a sharded table is itself partitioned by ranges of one column,
//! the same ranges in all of them.

use serde::{Deserialize, Serialize};

use super::definition::TableDefinition;
use super::options::OptionError;
use super::{LEAF_SCHEMA, LeafName};
use crate::digits::parse_digits;
use crate::identifier::quote_identifier;
use crate::sql_text::literal;

/// A range with an inclusive lower and an exclusive upper bound, as in PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The lower bound; `None` for MINVALUE.
    pub lower: Option<String>,
    /// The upper bound; `None` for MAXVALUE.
    pub upper: Option<String>,
}

/// One range in every partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subpart {
    /// The number by which users refer to the range.
    pub number: u32,
    /// What `CREATE TABLE … PARTITION OF` has called it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The range's bounds.
    pub range: Range,
    /// Whether the range's tables are detached from the sharded table.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_detached: bool,
}

/// The rule by which ranges are created and dropped automatically. Intervals are as PostgreSQL prints them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// How long each new range is.
    pub step: String,
    /// How many ranges exist after the current one.
    pub ahead: u32,
    /// How old a range gets; forever if absent.
    pub keep: Option<String>,
}

/// The second level of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondLevel {
    /// The column of the ranges.
    pub column: String,
    /// The ranges, by number.
    pub subparts: Vec<Subpart>,
    /// The rule for creating and dropping ranges automatically, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
}

impl Range {
    /// Parses a range as a user writes it: two bounds, `minvalue` and `maxvalue` among them, with or without single
    /// quotes.
    pub fn requested(bounds: &[Option<String>]) -> Option<Range> {
        let [Some(lower), Some(upper)] = bounds else { return None };
        let bound = |text: &str, open: &str| match text.trim() {
            text if text.eq_ignore_ascii_case(open) => None,
            text => {
                let quoted = text.strip_prefix('\'').and_then(|text| text.strip_suffix('\''));
                Some(quoted.map_or(text.to_owned(), |text| text.replace("''", "'")))
            }
        };
        Some(Range { lower: bound(lower, "minvalue"), upper: bound(upper, "maxvalue") })
    }

    /// `FOR VALUES FROM (…) TO (…)`.
    pub fn clause(&self) -> String {
        let print = |bound: &Option<String>, open: &str| match bound {
            Some(value) => literal(value),
            None => open.to_owned(),
        };
        let (lower, upper) = (print(&self.lower, "MINVALUE"), print(&self.upper, "MAXVALUE"));
        format!("FOR VALUES FROM ({lower}) TO ({upper})")
    }
}

impl SecondLevel {
    /// The PARTITION BY RANGE clause of each partition.
    pub fn clause(&self) -> String {
        format!(" PARTITION BY RANGE ({})", quote_identifier(&self.column))
    }

    /// The ranges that are part of the table.
    pub fn attached(&self) -> impl Iterator<Item = &Subpart> {
        self.subparts.iter().filter(|subpart| !subpart.is_detached)
    }
}

/// The value of `partition_bounds`: `{{minvalue,'2026-01-01'},{'2026-01-01','2026-02-01'}}`.
pub fn parse_ranges(value: &str) -> Result<Vec<Range>, OptionError> {
    let malformed = || OptionError::Bounds(value.to_owned());
    let rest = value.trim().strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    let mut rest = rest.ok_or_else(malformed)?.trim_start();
    let mut ranges = Vec::new();
    while !rest.is_empty() {
        let mut bounds = Vec::new();
        rest = rest.strip_prefix('{').ok_or_else(malformed)?;
        loop {
            let (bound, after) = take_bound(rest).ok_or_else(malformed)?;
            bounds.push(Some(bound));
            rest = &after[1..];
            if after.starts_with('}') {
                break;
            }
        }
        ranges.push(Range::requested(&bounds).ok_or_else(malformed)?);
        rest = rest.trim_start();
        rest = match rest.strip_prefix(',') {
            Some(after) if !after.trim().is_empty() => after.trim_start(),
            None if rest.is_empty() => rest,
            _ => return Err(malformed()),
        };
    }
    Ok(ranges)
}

/// A bound and what follows, which begins with a comma or a brace.
fn take_bound(text: &str) -> Option<(String, &str)> {
    let (mut bound, mut quote) = (String::new(), None);
    for (at, c) in text.char_indices() {
        match quote {
            None if matches!(c, ',' | '}') => {
                let bound = bound.trim().to_owned();
                return (!bound.is_empty()).then(|| (bound, &text[at..]));
            }
            None if c == '{' => return None,
            None if matches!(c, '\'' | '"') => quote = Some(c),
            Some(open) if open == c => quote = None,
            _ => {}
        }
        // Double quotes are those of the array.
        if c != '"' || quote == Some('\'') {
            bound.push(c);
        }
    }
    None
}

impl LeafName {
    /// The table of a range of this leaf. It is no leaf's name.
    pub fn subpart(&self, number: u32) -> String {
        let back = format!("_{}_s{number}", self.partition);
        let name = self.table_name();
        let front = format!("shard_{}_", self.table);
        let mut cut = name.len().min(63 - front.len() - back.len());
        while !name.is_char_boundary(cut) {
            cut -= 1;
        }
        format!("{front}{}{back}", &name[..cut])
    }
}

impl LeafName {
    /// Reads the name of a leaf, or of a range of one, with its number.
    pub fn parse_any(name: &str) -> Option<(LeafName, Option<u32>)> {
        if let Some(leaf) = LeafName::parse(name) {
            return Some((leaf, None));
        }
        let (leaf, number) = name.rsplit_once("_s")?;
        Some((LeafName::parse(leaf)?, Some(parse_digits(number)?)))
    }
}

impl TableDefinition {
    /// The statements that create the ranges of a leaf. `parent` is its qualified name as SQL.
    pub fn subpart_statements(&self, leaf: &LeafName, parent: &str) -> Vec<String> {
        let subparts = self.second_level.iter().flat_map(SecondLevel::attached);
        subparts
            .map(|subpart| subpart_statement(subpart, leaf, parent, &self.leaf_options))
            .collect()
    }
}

/// The statement that creates the table of one range.
pub fn subpart_statement(
    subpart: &Subpart,
    leaf: &LeafName,
    parent: &str,
    options: &[String],
) -> String {
    let with = match options {
        [] => String::new(),
        options => format!(" WITH ({})", options.join(", ")),
    };
    let name = quote_identifier(&leaf.subpart(subpart.number));
    let range = subpart.range.clause();
    format!("CREATE TABLE {LEAF_SCHEMA}.{name} PARTITION OF {parent} {range}{with}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PartitionNumber, TableId};

    fn range(lower: Option<&str>, upper: Option<&str>) -> Range {
        Range { lower: lower.map(str::to_owned), upper: upper.map(str::to_owned) }
    }

    #[test]
    fn bounds_are_read_as_shardman_has_them() {
        let days = "{{minvalue,'2026-01-01 00:00'}, {'2026-01-01 00:00', 2026-02-01},{'a,}b''c',MAXVALUE}}";
        assert_eq!(
            parse_ranges(days).unwrap(),
            [
                range(None, Some("2026-01-01 00:00")),
                range(Some("2026-01-01 00:00"), Some("2026-02-01")),
                range(Some("a,}b'c"), None),
            ]
        );
        assert_eq!(parse_ranges("{{\"1\",\"2\"}}").unwrap(), [range(Some("1"), Some("2"))]);
        assert_eq!(parse_ranges("{}").unwrap(), []);
        for wrong in
            ["", "{1,2}", "{{1}}", "{{1,2,3}}", "{{1,2}", "{{1,2},}", "{{1,}}", "{{1,2}{3,4}}"]
        {
            assert_eq!(parse_ranges(wrong), Err(OptionError::Bounds(wrong.into())), "{wrong}");
        }
    }

    #[test]
    fn a_bound_means_the_same_without_standard_conforming_strings() {
        let range = Range { lower: Some(r"a\'b".into()), upper: None };
        assert_eq!(range.clause(), r"FOR VALUES FROM (E'a\\''b') TO (MAXVALUE)");
    }

    #[test]
    fn ranges_are_printed_as_literals() {
        let clause = range(None, Some("it's")).clause();
        assert_eq!(clause, "FOR VALUES FROM (MINVALUE) TO ('it''s')");
    }

    #[test]
    fn a_subpartition_has_no_leaf_s_name() {
        let long = "ä".repeat(40);
        let leaf = LeafName::new(TableId(7), &long, PartitionNumber(3));
        let name = leaf.subpart(u32::MAX);
        assert!(name.len() <= 63 && name.ends_with("_3_s4294967295"), "{name}");
        assert_eq!(LeafName::parse(&name), None);
        let (of, number) = LeafName::parse_any(&name).expect("a subpartition");
        assert_eq!((of.table, of.partition, number), (leaf.table, leaf.partition, Some(u32::MAX)));
        assert_eq!(LeafName::parse_any(leaf.as_str()), Some((leaf, None)));
    }
}
