//! polarx: `CREATE TABLE … WITH (dist_type = 'shard', dist_col = 'f1')`.

use super::options::OptionError;

/// What the options ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// Nothing: the setting decides.
    Unsaid,
    /// An ordinary table.
    Local,
    /// The same rows on every node.
    Replicated,
    /// Partitions by this column, or by the table's own key.
    By(Option<String>),
}

/// Reads `dist_type`, `dist_col` and `is_local`.
pub fn distribution(
    dist_type: Option<String>,
    dist_col: Option<String>,
    is_local: bool,
) -> Result<Distribution, OptionError> {
    if is_local {
        let is_alone = dist_type.is_none() && dist_col.is_none();
        return if is_alone { Ok(Distribution::Local) } else { Err(OptionError::LocalAndMore) };
    }
    let Some(kind) = dist_type else {
        return Ok(dist_col.map_or(Distribution::Unsaid, |column| Distribution::By(Some(column))));
    };
    match kind.trim().to_ascii_lowercase().as_str() {
        // One hash here: what the two differ in is how partitions move when nodes come and go.
        "shard" | "hash" => Ok(Distribution::By(dist_col)),
        "replication" => Ok(Distribution::Replicated),
        _ => Err(OptionError::DistType(kind)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(kind: &str, column: &str) -> Result<Distribution, OptionError> {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        distribution(given(kind), given(column), false)
    }

    #[test]
    fn types_of_distribution_are_read() {
        assert_eq!(read("shard", "f1"), Ok(Distribution::By(Some("f1".into()))));
        assert_eq!(read("HASH", ""), Ok(Distribution::By(None)));
        assert_eq!(read("", "f1"), Ok(Distribution::By(Some("f1".into()))));
        assert_eq!(read("replication", ""), Ok(Distribution::Replicated));
        assert_eq!(read("", ""), Ok(Distribution::Unsaid));
        assert_eq!(read("roundrobin", ""), Err(OptionError::DistType("roundrobin".into())));
    }

    #[test]
    fn a_local_table_has_no_distribution() {
        assert_eq!(distribution(None, None, true), Ok(Distribution::Local));
        let both = distribution(Some("hash".into()), None, true);
        assert_eq!(both, Err(OptionError::LocalAndMore));
    }
}
