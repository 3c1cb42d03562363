//! A second level: each partition of a sharded table is itself partitioned by ranges or lists of one column,
//! the same in all of them.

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

/// The values that belong to a subpartition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SubpartBound {
    /// These values, where `None` is NULL.
    List(Vec<Option<String>>),
    /// The values that belong to no other subpartition.
    Default,
    /// A range, which release 0.2.0 has stored without a tag.
    #[serde(untagged)]
    Range(Range),
}

/// One subpartition of every partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subpart {
    /// The number by which users refer to the range.
    pub number: u32,
    /// What `CREATE TABLE … PARTITION OF` has called it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The values that belong to it.
    #[serde(rename = "range")]
    pub bound: SubpartBound,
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
    /// Whether the subpartitions have lists of values instead of ranges.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_list: bool,
    /// The ranges, by number.
    pub subparts: Vec<Subpart>,
    /// The rule for creating and dropping ranges automatically, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
}

impl SubpartBound {
    /// Parses what a user has written: the values of a list, the two ends of a range, or `default`. Single quotes are
    /// needed only for a value that looks like that word, `null`, `minvalue` or `maxvalue`.
    pub fn requested(texts: &[Option<String>], is_list: bool) -> Option<SubpartBound> {
        let value = |text: &str, word: &str| match text.trim() {
            text if text.eq_ignore_ascii_case(word) => None,
            text => {
                let quoted = text.strip_prefix('\'').and_then(|text| text.strip_suffix('\''));
                Some(quoted.map_or(text.to_owned(), |text| text.replace("''", "'")))
            }
        };
        Some(match texts {
            [Some(only)] if value(only, "default").is_none() => SubpartBound::Default,
            [_, ..] if is_list => {
                SubpartBound::List(texts.iter().map(|it| value(it.as_ref()?, "null")).collect())
            }
            [Some(lower), Some(upper)] => SubpartBound::Range(Range {
                lower: value(lower, "minvalue"),
                upper: value(upper, "maxvalue"),
            }),
            _ => return None,
        })
    }

    /// The range, if it is one.
    pub fn range(&self) -> Option<&Range> {
        if let SubpartBound::Range(range) = self { Some(range) } else { None }
    }

    /// `FOR VALUES …` or `DEFAULT`.
    pub fn clause(&self) -> String {
        let print =
            |value: &Option<String>, word: &str| value.as_deref().map_or(word.to_owned(), literal);
        match self {
            SubpartBound::Default => "DEFAULT".to_owned(),
            SubpartBound::List(values) => format!(
                "FOR VALUES IN ({})",
                Vec::from_iter(values.iter().map(|it| print(it, "NULL"))).join(", ")
            ),
            SubpartBound::Range(Range { lower, upper }) => format!(
                "FOR VALUES FROM ({}) TO ({})",
                print(lower, "MINVALUE"),
                print(upper, "MAXVALUE")
            ),
        }
    }
}

impl Range {
    /// The condition that a column is within the range.
    pub fn condition(&self, column: &str) -> String {
        let ends = [(">=", &self.lower), ("<", &self.upper)].into_iter();
        let ends = ends.filter_map(|(operator, end)| {
            Some(format!(
                " AND {column} OPERATOR(pg_catalog.{operator}) {}",
                literal(end.as_ref()?)
            ))
        });
        format!("{column} IS NOT NULL{}", String::from_iter(ends))
    }
}

impl SecondLevel {
    /// Whether a default subpartition is attached.
    pub fn has_default(&self) -> bool {
        self.attached().any(|it| it.bound == SubpartBound::Default)
    }

    /// The PARTITION BY clause of each partition.
    pub fn clause(&self) -> String {
        format!(" PARTITION BY {}", self.key())
    }

    /// The strategy with the column, as PARTITION BY and the option `partition_by` take them.
    pub fn key(&self) -> String {
        format!(
            "{} ({})",
            if self.is_list { "LIST" } else { "RANGE" },
            quote_identifier(&self.column)
        )
    }

    /// The ranges that are part of the table.
    pub fn attached(&self) -> impl Iterator<Item = &Subpart> {
        self.subparts.iter().filter(|subpart| !subpart.is_detached)
    }
}

/// The value of `partition_bounds`: `{{minvalue,'2026-01-01'},{'2026-01-01','2026-02-01'}}`.
pub fn parse_bounds(value: &str, is_list: bool) -> Result<Vec<SubpartBound>, OptionError> {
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
        ranges.push(SubpartBound::requested(&bounds, is_list).ok_or_else(malformed)?);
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
    /// A short form of a name: `7_3` for partition 3 of table 7, and `7_3_s2` for its subpartition 2.
    pub fn label(name: &str) -> Option<String> {
        let (leaf, subpart) = LeafName::parse_any(name)?;
        let label = format!("{}_{}", leaf.table, leaf.partition);
        Some(subpart.map_or(label.clone(), |number| format!("{label}_s{number}")))
    }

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
            .map(|subpart| {
                subpart_statement(subpart, LEAF_SCHEMA, leaf, parent, &self.leaf_options)
            })
            .collect()
    }
}

/// The statement that creates the table of one range in `schema`.
pub fn subpart_statement(
    subpart: &Subpart,
    schema: &str,
    leaf: &LeafName,
    parent: &str,
    options: &[String],
) -> String {
    let with = match options {
        [] => String::new(),
        options => format!(" WITH ({})", options.join(", ")),
    };
    let name = quote_identifier(&leaf.subpart(subpart.number));
    let range = subpart.bound.clause();
    format!("CREATE TABLE {schema}.{name} PARTITION OF {parent} {range}{with}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PartitionNumber, TableId};

    fn range(lower: Option<&str>, upper: Option<&str>) -> SubpartBound {
        SubpartBound::Range(Range {
            lower: lower.map(str::to_owned),
            upper: upper.map(str::to_owned),
        })
    }

    fn parse_ranges(value: &str) -> Result<Vec<SubpartBound>, OptionError> {
        parse_bounds(value, false)
    }

    #[test]
    fn only_words_without_quotes_have_a_meaning_in_lists() {
        let bounds = parse_bounds("{{a, 'null', NULL},{'default'},{Default}}", true).unwrap();
        assert_eq!(
            Vec::from_iter(bounds.iter().map(SubpartBound::clause)),
            ["FOR VALUES IN ('a', 'null', NULL)", "FOR VALUES IN ('default')", "DEFAULT"]
        );
    }

    #[test]
    fn a_range_is_stored_as_earlier_releases_have_it() {
        for (bound, json) in [
            (range(None, Some("1")), r#"{"lower":null,"upper":"1"}"#),
            (SubpartBound::List(vec![None]), r#"{"list":[null]}"#),
            (SubpartBound::Default, r#""default""#),
        ] {
            assert_eq!(serde_json::to_string(&bound).unwrap(), json);
            assert_eq!(serde_json::from_str::<SubpartBound>(json).unwrap(), bound);
        }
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
        let range = range(Some(r"a\'b"), None);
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
