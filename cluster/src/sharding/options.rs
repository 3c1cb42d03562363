//! `CREATE TABLE … WITH (distributed_by, num_parts, colocate_with)` and
//! `WITH (replicated)`: which of a statement's options are ours and what they
//! ask for.

use thiserror::Error;

use super::polarx_options;
use super::subparts::{SubpartBound, parse_bounds};
use crate::identifier::{IdentifierError, parse_identifiers, parse_qualified_name};

/// Options of CREATE TABLE that are ours.
const OWN: [&str; 12] = [
    "distributed_by",
    "num_parts",
    "colocate_with",
    "replicas",
    "partition_by",
    "partition_bounds",
    "replicated",
    "global",
    "log",
    "dist_type",
    "dist_col",
    "is_local",
];

/// The largest `replicas`.
pub const MAX_REPLICAS: u16 = 16;

/// The largest `num_parts`.
pub const MAX_PARTITIONS: u16 = 1024;

/// An option that PostgreSQL understands itself, for the leaves: `fillfactor=70`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageParameter {
    /// `toast` in `toast.autovacuum_enabled`.
    pub namespace: Option<String>,
    /// The name as written.
    pub name: String,
    /// The value as written; absent in `WITH (autovacuum_enabled)`.
    pub value: Option<String>,
}

impl StorageParameter {
    /// Whether the option says what becomes of a table when it is made, and not how rows are stored.
    pub fn is_of_creation(&self) -> bool {
        self.namespace.is_none() && OWN.contains(&self.name.as_str())
    }
}

/// What the options of a sharded table ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestedDistribution {
    /// Distribution columns, in order, no name twice; none if the table's own key is to decide.
    pub columns: Vec<String>,
    /// An expression instead of columns, as written: a call of a function, or anything in parentheses.
    pub expression: Option<String>,
    /// 1 to [`MAX_PARTITIONS`]; the setting or the group decides if absent.
    pub num_parts: Option<u16>,
    /// Schema, if given, and name of the table to colocate with.
    pub colocate_with: Option<(Option<String>, String)>,
    /// The number of replicas of each partition, up to [`MAX_REPLICAS`]; the setting or the group decides if absent.
    pub replicas: Option<u16>,
    /// A second level below each partition.
    pub ranges: Option<RequestedRanges>,
}

impl RequestedDistribution {
    /// Whether the table's own key is to decide.
    pub fn lacks_key(&self) -> bool {
        self.columns.is_empty() && self.expression.is_none()
    }
}

/// What `partition_by` and `partition_bounds` ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedRanges {
    /// The column.
    pub column: String,
    /// In the order of their numbers; values as written.
    pub ranges: Vec<SubpartBound>,
    /// Whether they have lists of values.
    pub is_list: bool,
}

/// A statement's options, separated into shardman's and PostgreSQL's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requested {
    /// Absent unless the table is to be sharded.
    pub distribution: Option<RequestedDistribution>,
    /// Whether the table is to be the same on every node: `replicated`, or
    /// `global`.
    pub is_replicated: bool,
    /// The log that is to carry the changes of a replicated table.
    pub log: Option<String>,
    /// Whether the table is to be an ordinary one whatever the settings say.
    pub is_local: bool,
    /// The rest, in order.
    pub storage: Vec<StorageParameter>,
}

/// Why the options cannot be followed; all are the user's mistakes.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OptionError {
    /// `num_parts` or `colocate_with` alone, or `distributed_by` without value.
    #[error("option \"distributed_by\" must name at least one column")]
    ColumnsMissing,
    /// The value is no list of column names.
    #[error("invalid value for option \"{option}\": \"{value}\"")]
    Malformed {
        /// The option's name.
        option: &'static str,
        /// The option's value.
        value: String,
        /// What is wrong with it.
        reason: IdentifierError,
    },
    /// A column listed twice.
    #[error("column \"{0}\" appears twice in option \"distributed_by\"")]
    DuplicateColumn(String),
    /// Not a number from 1 to [`MAX_PARTITIONS`].
    #[error("invalid value for option \"num_parts\": \"{0}\"")]
    NumParts(String),
    /// Not a number up to [`MAX_REPLICAS`].
    #[error("invalid value for option \"replicas\": \"{0}\"")]
    Replicas(String),
    /// The same option twice.
    #[error("option \"{0}\" is given more than once")]
    Duplicate(&'static str),
    /// `replicated` or `global` is neither true nor false.
    #[error("invalid value for option \"{option}\": \"{value}\"")]
    NotBoolean {
        /// The option's name.
        option: &'static str,
        /// The option's value.
        value: String,
    },
    /// `log` without `replicated`, or without a name.
    #[error("option \"log\" names the log of a replicated table")]
    LogOfNothing,
    /// An unknown `dist_type`.
    #[error("invalid value for option \"dist_type\": \"{0}\"")]
    DistType(String),
    /// `is_local` beside other options of polarx.
    #[error("a local table cannot be distributed")]
    LocalAndMore,
    /// The value is no array of pairs.
    #[error("invalid value for option \"partition_bounds\": \"{0}\"")]
    Bounds(String),
    /// `partition_bounds` alone, or another number of columns.
    #[error("option \"partition_by\" must name one column")]
    RangeColumn,
    /// A table is either sharded or replicated.
    #[error("a table cannot be both sharded and replicated")]
    Both,
}

/// Takes our options out of a statement's list. Names are matched as the
/// parser folds them: lower case.
pub fn separate_options(
    options: impl IntoIterator<Item = StorageParameter>,
) -> Result<Requested, OptionError> {
    let (mut distributed_by, mut num_parts, mut colocate_with) = (None, None, None);
    let (mut replicas, mut partition_by, mut partition_bounds) = (None, None, None);
    let (mut replicated, mut global, mut log) = (None, None, None);
    let (mut dist_type, mut dist_col, mut is_local) = (None, None, None);
    let mut storage = Vec::new();
    for option in options {
        let ours = match (option.namespace.as_deref(), option.name.as_str()) {
            (None, "distributed_by") => ("distributed_by", &mut distributed_by),
            (None, "num_parts") => ("num_parts", &mut num_parts),
            (None, "colocate_with") => ("colocate_with", &mut colocate_with),
            (None, "replicas") => ("replicas", &mut replicas),
            (None, "partition_by") => ("partition_by", &mut partition_by),
            (None, "partition_bounds") => ("partition_bounds", &mut partition_bounds),
            (None, "replicated") => ("replicated", &mut replicated),
            (None, "global") => ("global", &mut global),
            (None, "log") => ("log", &mut log),
            (None, "dist_type") => ("dist_type", &mut dist_type),
            (None, "dist_col") => ("dist_col", &mut dist_col),
            (None, "is_local") => ("is_local", &mut is_local),
            _ => {
                storage.push(option);
                continue;
            }
        };
        let (name, seen) = ours;
        if seen.replace(option.value.unwrap_or_default()).is_some() {
            return Err(OptionError::Duplicate(name));
        }
    }
    let is_local = parse_boolean("is_local", is_local)?;
    let polarx = polarx_options::distribution(dist_type, dist_col, is_local)?;
    let by_own_key = polarx == polarx_options::Distribution::By(None) && distributed_by.is_none();
    let is_replicated = parse_boolean("replicated", replicated)?
        | parse_boolean("global", global)?
        | (polarx == polarx_options::Distribution::Replicated);
    if let polarx_options::Distribution::By(Some(column)) = polarx
        && distributed_by.replace(column).is_some()
    {
        return Err(OptionError::Duplicate("distributed_by"));
    }
    if log.as_ref().is_some_and(|name| name.is_empty() || !is_replicated) {
        return Err(OptionError::LogOfNothing);
    }
    let is_distributed = by_own_key || distributed_by.is_some();
    let has_ranges = partition_by.is_some() || partition_bounds.is_some();
    let is_about_parts =
        num_parts.is_some() || colocate_with.is_some() || replicas.is_some() || has_ranges;
    if !is_distributed && !is_about_parts {
        return Ok(Requested { distribution: None, is_replicated, log, is_local, storage });
    }
    if is_local {
        return Err(OptionError::LocalAndMore);
    }
    if is_replicated {
        return Err(OptionError::Both);
    }
    let expression =
        distributed_by.take_if(|it| it.contains('(') && parse_identifiers(it).is_err());
    let distribution = Some(RequestedDistribution {
        columns: match by_own_key || expression.is_some() {
            true => Vec::new(),
            false => parse_columns(distributed_by.as_deref().unwrap_or_default())?,
        },
        expression,
        num_parts: num_parts.map(parse_num_parts).transpose()?,
        colocate_with: colocate_with.map(parse_table).transpose()?,
        replicas: replicas.map(parse_replicas).transpose()?,
        ranges: match has_ranges {
            true => Some(requested_ranges(partition_by, partition_bounds)?),
            false => None,
        },
    });
    Ok(Requested { distribution, is_replicated, log, is_local, storage })
}

/// Parses a boolean option as PostgreSQL does: without a value it is true.
fn parse_boolean(option: &'static str, value: Option<String>) -> Result<bool, OptionError> {
    let Some(value) = value else { return Ok(false) };
    match value.trim().to_ascii_lowercase().as_str() {
        "" | "true" | "on" | "yes" | "1" => Ok(true),
        "false" | "off" | "no" | "0" => Ok(false),
        _ => Err(OptionError::NotBoolean { option, value }),
    }
}

fn parse_columns(value: &str) -> Result<Vec<String>, OptionError> {
    if value.trim().is_empty() {
        return Err(OptionError::ColumnsMissing);
    }
    let columns = parse_identifiers(value).map_err(|reason| OptionError::Malformed {
        option: "distributed_by",
        value: value.to_owned(),
        reason,
    })?;
    for (at, column) in columns.iter().enumerate() {
        if columns[..at].contains(column) {
            return Err(OptionError::DuplicateColumn(column.clone()));
        }
    }
    Ok(columns)
}

fn parse_num_parts(value: String) -> Result<u16, OptionError> {
    match value.trim().parse() {
        Ok(number) if (1..=MAX_PARTITIONS).contains(&number) => Ok(number),
        _ => Err(OptionError::NumParts(value)),
    }
}

fn parse_replicas(value: String) -> Result<u16, OptionError> {
    match value.trim().parse() {
        Ok(number) if number <= MAX_REPLICAS => Ok(number),
        _ => Err(OptionError::Replicas(value)),
    }
}

fn requested_ranges(
    column: Option<String>,
    bounds: Option<String>,
) -> Result<RequestedRanges, OptionError> {
    let key = column.unwrap_or_default();
    let within = |strategy: &str| {
        let (word, column) = key.trim().strip_suffix(')')?.split_once('(')?;
        word.trim().eq_ignore_ascii_case(strategy).then_some(column)
    };
    let is_list = within("list").is_some();
    let columns = parse_identifiers(within("list").or(within("range")).unwrap_or(&key));
    let columns = columns.map_err(|_| OptionError::RangeColumn)?;
    let [column] = columns.as_slice() else { return Err(OptionError::RangeColumn) };
    let ranges = bounds.map_or(Ok(Vec::new()), |bounds| parse_bounds(&bounds, is_list))?;
    Ok(RequestedRanges { column: column.clone(), ranges, is_list })
}

fn parse_table(value: String) -> Result<(Option<String>, String), OptionError> {
    let option = "colocate_with";
    parse_qualified_name(&value).map_err(|reason| OptionError::Malformed { option, value, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn option(name: &str, value: &str) -> StorageParameter {
        StorageParameter {
            namespace: None,
            name: name.into(),
            value: (!value.is_empty()).then(|| value.into()),
        }
    }

    fn separate(options: &[(&str, &str)]) -> Result<Requested, OptionError> {
        separate_options(options.iter().map(|(name, value)| option(name, value)))
    }

    #[test]
    fn a_statement_without_our_options_is_left_alone() {
        let requested = separate(&[("fillfactor", "70")]);
        let storage = vec![option("fillfactor", "70")];
        assert_eq!(requested, Ok(Requested { storage, ..Requested::default() }));
    }

    #[test]
    fn a_second_level_has_one_column() {
        let of = |by: &str, bounds: &str| {
            let options =
                [("distributed_by", "id"), ("partition_by", by), ("partition_bounds", bounds)];
            separate(&options).map(|requested| requested.distribution.unwrap().ranges.unwrap())
        };
        let ranges = of("Day", "{{1,2}}").unwrap();
        assert_eq!((ranges.column.as_str(), ranges.ranges.len()), ("day", 1));
        assert_eq!(of("", "{{1,2}}"), Err(OptionError::RangeColumn));
        assert_eq!(of("a, b", "{{1,2}}"), Err(OptionError::RangeColumn));
    }

    #[test]
    fn ours_are_taken_and_the_rest_kept() {
        let requested = separate(&[
            ("distributed_by", "a, \"B\""),
            ("fillfactor", "70"),
            ("num_parts", "12"),
            ("colocate_with", "s.root"),
            ("replicas", "2"),
        ]);
        let distribution = Some(RequestedDistribution {
            columns: vec!["a".into(), "B".into()],
            num_parts: Some(12),
            colocate_with: Some((Some("s".into()), "root".into())),
            replicas: Some(2),
            ranges: None,
            expression: None,
        });
        assert_eq!(
            requested,
            Ok(Requested {
                distribution,
                storage: vec![option("fillfactor", "70")],
                ..Requested::default()
            })
        );
    }

    #[test]
    fn replicated_and_global_mean_the_same_and_exclude_distribution() {
        for options in [&[("replicated", "")], &[("global", "true")], &[("replicated", "ON")]] {
            assert!(separate(options).unwrap().is_replicated);
        }
        assert!(!separate(&[("global", "off")]).unwrap().is_replicated);
        let both = separate(&[("replicated", ""), ("distributed_by", "a")]);
        assert_eq!(both, Err(OptionError::Both));
        let value = "perhaps".to_owned();
        let unclear = Err(OptionError::NotBoolean { option: "global", value });
        assert_eq!(separate(&[("global", "perhaps")]), unclear);
    }

    #[test]
    fn options_of_polarx_mean_the_same() {
        let ours = separate(&[("distributed_by", "f1"), ("num_parts", "4")]);
        let theirs = separate(&[("dist_type", "shard"), ("dist_col", "f1"), ("num_parts", "4")]);
        assert_eq!(theirs, ours);
        let by_own_key = separate(&[("dist_type", "hash")]).unwrap().distribution;
        assert_eq!(by_own_key.map(|it| it.columns), Some(vec![]));
        assert!(separate(&[("dist_type", "replication")]).unwrap().is_replicated);
        assert!(separate(&[("is_local", "true")]).unwrap().is_local);
        let twice = separate(&[("dist_type", "hash"), ("dist_col", "a"), ("distributed_by", "a")]);
        assert_eq!(twice, Err(OptionError::Duplicate("distributed_by")));
        let both = separate(&[("is_local", ""), ("num_parts", "3")]);
        assert_eq!(both, Err(OptionError::LocalAndMore));
    }

    #[test]
    fn a_log_is_that_of_a_replicated_table() {
        let requested = separate(&[("replicated", ""), ("log", "events")]).unwrap();
        assert_eq!(requested.log.as_deref(), Some("events"));
        assert_eq!(separate(&[("log", "events")]), Err(OptionError::LogOfNothing));
        assert_eq!(separate(&[("global", ""), ("log", "")]), Err(OptionError::LogOfNothing));
    }

    #[test]
    fn an_option_of_another_namespace_is_not_ours() {
        let namespace = Some("toast".into());
        let toast = StorageParameter { namespace, ..option("num_parts", "3") };
        let requested = separate_options([toast.clone()]);
        assert_eq!(requested, Ok(Requested { storage: vec![toast], ..Requested::default() }));
    }

    #[test]
    fn the_columns_cannot_be_missing() {
        let missing = Err(OptionError::ColumnsMissing);
        assert_eq!(separate(&[("num_parts", "3")]), missing);
        assert_eq!(separate(&[("colocate_with", "t")]), missing);
        assert_eq!(separate(&[("distributed_by", "")]), missing);
        assert_eq!(separate(&[("distributed_by", "  ")]), missing);
    }

    #[test]
    fn num_parts_is_a_number_from_1_to_1024() {
        for value in ["0", "1025", "-1", "many", "1.5", ""] {
            let wrong = separate(&[("distributed_by", "a"), ("num_parts", value)]);
            assert_eq!(wrong, Err(OptionError::NumParts(value.into())));
        }
        for value in ["1", "1024"] {
            assert!(separate(&[("distributed_by", "a"), ("num_parts", value)]).is_ok());
        }
    }

    #[test]
    fn replicas_are_a_number_up_to_16() {
        for value in ["17", "-1", "some", ""] {
            let wrong = separate(&[("distributed_by", "a"), ("replicas", value)]);
            assert_eq!(wrong, Err(OptionError::Replicas(value.into())));
        }
        let none = separate(&[("distributed_by", "a"), ("replicas", "0")]).unwrap();
        assert_eq!(none.distribution.and_then(|it| it.replicas), Some(0));
    }

    #[test]
    fn repeated_options_and_columns_are_named() {
        let twice = separate(&[("distributed_by", "a"), ("distributed_by", "b")]);
        assert_eq!(twice, Err(OptionError::Duplicate("distributed_by")));
        let twice = separate(&[("distributed_by", "a, A")]);
        assert_eq!(twice, Err(OptionError::DuplicateColumn("a".into())));
    }
}
