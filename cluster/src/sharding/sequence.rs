//! A managed sequence, complete enough to make it again on another node.

use serde::{Deserialize, Serialize};

use crate::SequenceId;
use crate::identifier::{Qualified, quote_identifier};
use crate::sql_text::literal;

/// A sequence's definition, as read on the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceDefinition {
    /// The sequence's current generation.
    pub sequence_id: SequenceId,
    /// The first value of this generation.
    pub first: i64,
    /// Values that a node takes at a time.
    pub block_size: u32,
    /// The sequence's schema.
    pub schema: String,
    /// The sequence's name.
    pub name: String,
    /// `bigint`, `integer` or `smallint`.
    pub type_name: String,
    /// `UNLOGGED`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unlogged: bool,
    /// `START WITH`.
    pub start: i64,
    /// `INCREMENT BY`.
    pub increment: i64,
    /// `MINVALUE`.
    pub min: i64,
    /// `MAXVALUE`.
    pub max: i64,
    /// `CYCLE`.
    pub cycle: bool,
    /// The column that it belongs to, of the table that names it.
    pub column: Option<String>,
    /// The owning table, qualified and quoted.
    pub table: Option<String>,
    /// `ALWAYS` or `BY DEFAULT`, if that column is an identity column.
    pub identity: Option<String>,
    /// Statements for grants and comments.
    pub attachments: Vec<String>,
}

impl SequenceDefinition {
    /// The sequence's name, quoted and qualified.
    pub fn qualified_name(&self) -> String {
        Qualified(&self.schema, &self.name).to_string()
    }

    /// The statement that creates the sequence, without an owning column.
    pub fn create_statement(&self) -> String {
        format!(
            "CREATE {}SEQUENCE {} AS {} {}",
            if self.is_unlogged { "UNLOGGED " } else { "" },
            self.qualified_name(),
            self.type_name,
            self.parameters()
        )
    }

    /// Whether an answer of `shardman.unused_value()` is the end, as it is for an exhausted sequence.
    pub fn ends_at(&self, value: i64) -> bool {
        !self.cycle && value == if self.increment > 0 { self.max } else { self.min }
    }

    /// The statement that positions the sequence at a result of `shardman.unused_value()`.
    pub fn position_statement(&self, unused: i64) -> String {
        let (name, is_called) = (literal(&self.qualified_name()), self.ends_at(unused));
        format!("SELECT pg_catalog.setval({name}, {unused}, {is_called})")
    }

    /// The statement that attaches the sequence to its column, if it has one.
    pub fn owned_by_statement(&self) -> Option<String> {
        let (table, column) = (self.table.as_ref()?, self.column.as_ref()?);
        let column = quote_identifier(column);
        Some(format!("ALTER SEQUENCE {} OWNED BY {table}.{column}", self.qualified_name()))
    }

    /// What makes a column of this type an identity column with this sequence: a clause of the column, and statements
    /// that follow CREATE TABLE. That command gives the sequence the column's type and the table's persistence.
    pub fn identity_of(&self, column_type: &str) -> Option<(String, Vec<String>)> {
        let (kind, name) = (self.identity.as_ref()?, self.qualified_name());
        let (mut options, mut alterations) = (format!("SEQUENCE NAME {name}"), Vec::new());
        let parameters = self.parameters();
        if self.type_name == column_type {
            options = format!("{options} {parameters}");
        } else {
            alterations.push(format!("AS {} {parameters} RESTART", self.type_name));
        }
        alterations.extend(self.is_unlogged.then(|| "SET UNLOGGED".to_owned()));
        let statements = alterations.iter().map(|it| format!("ALTER SEQUENCE {name} {it}"));
        Some((format!("GENERATED {kind} AS IDENTITY ({options})"), statements.collect()))
    }

    /// A block is the cache: PostgreSQL's own would keep values of a block that
    /// is over.
    fn parameters(&self) -> String {
        format!(
            "INCREMENT BY {} MINVALUE {} MAXVALUE {} START WITH {} CACHE 1 {}",
            self.increment,
            self.min,
            self.max,
            self.start,
            if self.cycle { "CYCLE" } else { "NO CYCLE" }
        )
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn definition() -> SequenceDefinition {
        SequenceDefinition {
            sequence_id: SequenceId(9),
            first: 1,
            block_size: 4096,
            schema: "S".into(),
            name: "t_id_seq".into(),
            type_name: "integer".into(),
            is_unlogged: false,
            start: 1,
            increment: 1,
            min: 1,
            max: 2_147_483_647,
            cycle: false,
            column: Some("id".into()),
            table: Some("\"S\".\"t\"".into()),
            identity: None,
            attachments: vec![],
        }
    }

    #[test]
    fn a_sequence_is_made_with_every_parameter_spelled_out() {
        let parameters =
            "INCREMENT BY 1 MINVALUE 1 MAXVALUE 2147483647 START WITH 1 CACHE 1 NO CYCLE";
        let serial = definition();
        assert_eq!(
            serial.create_statement(),
            format!("CREATE SEQUENCE \"S\".\"t_id_seq\" AS integer {parameters}")
        );
        assert_eq!(
            serial.owned_by_statement().unwrap(),
            "ALTER SEQUENCE \"S\".\"t_id_seq\" OWNED BY \"S\".\"t\".\"id\""
        );
        assert_eq!(serial.identity_of("integer"), None);
        let identity = SequenceDefinition { identity: Some("ALWAYS".into()), ..serial };
        let clause =
            format!("GENERATED ALWAYS AS IDENTITY (SEQUENCE NAME \"S\".\"t_id_seq\" {parameters})");
        assert_eq!(identity.identity_of("integer"), Some((clause, vec![])));
    }
}
