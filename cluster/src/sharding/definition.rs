//! A sharded table, complete enough to make it again on another node.
//!
//! The definition is read from the coordinator's catalogs after the user's own
//! statement ran there, with every name qualified and every generated name
//! spelled out. So it means the same under any search_path, and the same path
//! serves CREATE TABLE and a node that joins later.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Bound, LEAF_SCHEMA, Layout, LeafName, REMOTE_SCHEMA, SecondLevel, SequenceDefinition};
use crate::identifier::{Qualified, quote_identifier};
use crate::row_log::TableLog;
use crate::sql_text::literal;
use crate::{NodeId, PartitionNumber, TableId};

/// How PostgreSQL ends the definition of a constraint that rows from before need not obey.
pub const NOT_VALID: &str = " NOT VALID";

/// One column, in attribute order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnDefinition {
    /// The column's name.
    pub name: String,
    /// The type as `format_type` prints it, qualified.
    pub type_name: String,
    /// The collation, qualified and quoted, if not the type's own.
    pub collation: Option<String>,
    /// `NOT NULL`.
    pub not_null: bool,
    /// An expression as `pg_get_expr` prints it.
    pub default: Option<String>,
    /// The expression of a generated column.
    pub generated: Option<String>,
    /// Whether the generated column is virtual (PostgreSQL 18 and later).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_virtual: bool,
}

/// A constraint of the table, as `pg_get_constraintdef` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConstraintDefinition {
    /// The constraint's name; also that of its index.
    pub name: String,
    /// `PRIMARY KEY (id)`, `CHECK ((a > 0))`, …
    pub definition: String,
}

/// A foreign key to another sharded table of the group, or to the table itself.
/// It is made when both tables have their leaves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignKeyDefinition {
    /// The constraint's name.
    pub name: String,
    /// The key as `pg_get_constraintdef` prints it, qualified.
    pub definition: String,
    /// The referenced table.
    pub references: TableId,
    /// What COMMENT ON CONSTRAINT says of it.
    pub comment: Option<String>,
}

impl ForeignKeyDefinition {
    /// The statements that add the key to a table, which is quoted and qualified.
    pub fn statements(&self, table: &str) -> impl Iterator<Item = String> {
        let name = quote_identifier(&self.name);
        let add = format!("ALTER TABLE {table} ADD CONSTRAINT {name} {}", self.definition);
        std::iter::once(add).chain(self.comment_statement(table))
    }

    /// The statement that sets the key's comment, if it has one. `table` is quoted and qualified.
    pub fn comment_statement(&self, table: &str) -> Option<String> {
        let (name, comment) = (quote_identifier(&self.name), literal(self.comment.as_ref()?));
        Some(format!("COMMENT ON CONSTRAINT {name} ON {table} IS {comment}"))
    }
}

/// A sharded table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDefinition {
    /// The id assigned by the coordinator under the DDL lock.
    pub table_id: TableId,
    /// The log that carries the changes of a replicated table, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<TableLog>,
    /// Schema of the parent.
    pub schema: String,
    /// Name of the parent.
    pub name: String,
    /// The table's name in the names of its leaves: that of its creation.
    pub leaf_name: String,
    /// Columns in order.
    pub columns: Vec<ColumnDefinition>,
    /// Sequences that belong to columns.
    #[serde(default)]
    pub sequences: Vec<SequenceDefinition>,
    /// Check, primary key and unique constraints.
    pub constraints: Vec<ConstraintDefinition>,
    /// Foreign keys, created after the tables that they reference.
    #[serde(default)]
    pub foreign_keys: Vec<ForeignKeyDefinition>,
    /// `CREATE INDEX …` of every index that belongs to no constraint.
    pub indexes: Vec<String>,
    /// The distribution columns in order; empty for a replicated table.
    pub distribution_columns: Vec<String>,
    /// What follows PARTITION BY, if that is not the hash of those columns: of a table that is sharded by an
    /// expression over them, or of a replicated one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition_key: Option<String>,
    /// `ALTER TABLE … ATTACH PARTITION …`, of a replicated table that is a partition of another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attaching: Option<String>,
    /// The group that the table founded or entered.
    pub group_id: TableId,
    /// The node of each partition, by number; its length is num_parts.
    pub placement: Vec<NodeId>,
    /// The bound of each partition; empty if their numbers are the remainders of one modulus.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bounds: Vec<Bound>,
    /// `fillfactor=70`, …: storage parameters for local partitions.
    pub leaf_options: Vec<String>,
    /// The tablespace of a sharded table's partitions, if not the default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tablespace: Option<String>,
    /// `ALTER TABLE … ALTER COLUMN … SET …`: statistics targets and the like,
    /// for all leaves.
    pub column_settings: Vec<String>,
    /// Ranges below each partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_level: Option<SecondLevel>,
    /// Statements that come after the rows: for triggers, policies, grants, comments, …, which remote partitions have
    /// no part in. Checks that are NOT VALID come first.
    pub attachments: Vec<String>,
}

impl ConstraintDefinition {
    /// Whether the constraint is a check that is NOT VALID.
    fn is_unchecked(&self) -> bool {
        self.definition.starts_with("CHECK ") && self.definition.ends_with(NOT_VALID)
    }

    /// How the columns of a key or an exclusion constraint begin: the same for those that CREATE TABLE
    /// would merge, and for a few more.
    fn indexed(&self) -> Option<&str> {
        let (kind, rest) = self.definition.split_once('(')?;
        let has_index =
            ["PRIMARY KEY ", "UNIQUE ", "EXCLUDE "].iter().any(|it| kind.starts_with(it));
        rest.split(')').next().filter(|_| has_index)
    }

    fn clause(&self) -> String {
        format!("CONSTRAINT {} {}", quote_identifier(&self.name), self.definition)
    }

    fn add_statement(&self, table: &str) -> String {
        format!("ALTER TABLE {table} ADD {}", self.clause())
    }
}

impl TableDefinition {
    /// Whether the table is an ordinary table with the same rows on every node: it has neither distribution columns nor
    /// leaves.
    pub fn is_replicated(&self) -> bool {
        self.distribution_columns.is_empty()
    }

    /// The parent, or the replicated table itself, with its sequences and
    /// indexes; without leaves.
    pub fn parent_statements(&self) -> Vec<String> {
        let mut of_identities = Vec::new();
        let columns = self.columns.iter().map(|column| {
            let mut clause = column.clause();
            let its = |s: &&SequenceDefinition| s.column.as_ref() == Some(&column.name);
            let mut its = self.sequences.iter().filter(its);
            if let Some((identity, later)) = its.find_map(|s| s.identity_of(&column.type_name)) {
                clause += " ";
                clause += &identity;
                of_identities.extend(later);
            }
            clause
        });
        // CREATE TABLE would mark checks as valid, and make one index for keys on the same columns.
        let mut seen = BTreeSet::new();
        let (added, constraints): (Vec<_>, Vec<_>) = self.constraints.iter().partition(|it| {
            it.is_unchecked() || it.indexed().is_some_and(|columns| !seen.insert(columns))
        });
        let constraints = constraints.into_iter().map(ConstraintDefinition::clause);
        let elements: Vec<_> = columns.chain(constraints).collect();
        let ending = match &self.partition_key {
            Some(key) => format!(" PARTITION BY {key}"),
            None if self.is_replicated() => self.storage_clause(),
            None => format!(" PARTITION BY HASH ({})", self.distributed_by()),
        } + &self.tablespace_clause();
        let create =
            format!("CREATE TABLE {} ({}){ending}", self.qualified_name(), elements.join(", "));
        let serial = || self.sequences.iter().filter(|s| s.identity.is_none());
        let sequences = serial().map(SequenceDefinition::create_statement);
        let owned = serial().filter_map(SequenceDefinition::owned_by_statement);
        let indexes = self.indexes.iter().cloned();
        sequences
            .chain([create])
            .chain(of_identities)
            .chain(added.into_iter().map(|it| it.add_statement(&self.qualified_name())))
            .chain(owned)
            .chain(indexes)
            .chain(self.attaching.clone())
            .collect()
    }

    /// Makes attachments of checks that are NOT VALID: CREATE TABLE would have them hold for the rows that come.
    /// A partition needs those of its parent before it is attached.
    pub fn defer_checks(mut self) -> Self {
        let (table, is_partition) = (self.qualified_name(), self.attaching.is_some());
        let late = self.constraints.extract_if(.., |it| !is_partition && it.is_unchecked());
        let late = late.map(|it| it.add_statement(&table));
        self.attachments = late.chain(std::mem::take(&mut self.attachments)).collect();
        self
    }

    /// Splits the attachments into NOT VALID checks, which remote partitions also get, and the rest.
    pub fn checks_and_attachments(&self) -> (&[String], &[String]) {
        let is_check = |sql: &&String| sql.starts_with("ALTER TABLE ") && sql.ends_with(NOT_VALID);
        self.attachments.split_at(self.attachments.iter().take_while(is_check).count())
    }

    /// Whether an attachment creates a trigger that keeps a unique key. Only superusers may name its function.
    pub fn keeps_unique_key(attachment: &str) -> bool {
        let call = attachment.rsplit_once(" EXECUTE FUNCTION shardman.keep_unique('");
        // Within an argument of a user's trigger these words would be followed by more quotes.
        let argument = call.and_then(|(_, rest)| rest.strip_suffix("')"));
        attachment.starts_with("CREATE TRIGGER ") && argument.is_some_and(|it| !it.contains('\''))
    }

    /// The key of a sharded table, as the option `distributed_by` takes it.
    pub fn distributed_by(&self) -> String {
        let key = self.partition_key.as_ref();
        let expression = key.and_then(|key| key.strip_prefix("HASH (")?.strip_suffix(')'));
        let columns = self.distribution_columns.iter().map(|column| quote_identifier(column));
        expression.map_or_else(|| columns.collect::<Vec<_>>().join(", "), str::to_owned)
    }

    /// The table's partitions.
    pub fn layout(&self) -> Layout {
        Layout::new(&self.placement, &self.bounds)
    }

    /// The local partitions of node `me`, with their subpartitions.
    pub fn local_leaf_statements(&self, me: NodeId) -> Vec<String> {
        // A partitioned table has no storage.
        let ending = match &self.second_level {
            Some(level) => level.clause(),
            None => self.storage_clause(),
        };
        self.leaves(|node| node == me)
            .flat_map(|leaf| {
                let name = format!("{LEAF_SCHEMA}.{}", quote_identifier(leaf.as_str()));
                let partition = self.partition_clause(leaf.partition);
                let create = format!("CREATE TABLE {name} {partition}{ending}");
                std::iter::once(create).chain(self.subpart_statements(&leaf, &name))
            })
            .collect()
    }

    /// The remote partitions of node `me`.
    pub fn foreign_leaf_statements(&self, me: NodeId) -> Vec<String> {
        self.leaves(|node| node != me)
            .map(|leaf| {
                format!(
                    "CREATE FOREIGN TABLE {REMOTE_SCHEMA}.{} {} SERVER shardman",
                    quote_identifier(leaf.as_str()),
                    self.partition_clause(leaf.partition),
                )
            })
            .collect()
    }

    /// Storage parameters of what holds rows on this node.
    fn storage_clause(&self) -> String {
        match self.leaf_options.as_slice() {
            [] => String::new(),
            options => format!(" WITH ({})", options.join(", ")),
        }
    }

    /// The TABLESPACE clause of the parent, which later partitions inherit, or of the replicated table.
    fn tablespace_clause(&self) -> String {
        let clause = |name: &String| format!(" TABLESPACE {}", quote_identifier(name));
        self.tablespace.as_ref().map(clause).unwrap_or_default()
    }

    /// The columns that are not computed, quoted, as a list.
    pub fn stored_columns(&self) -> String {
        let stored = self.columns.iter().filter(|column| column.generated.is_none());
        stored.map(|column| quote_identifier(&column.name)).collect::<Vec<_>>().join(", ")
    }

    /// The parent, quoted and qualified.
    pub fn qualified_name(&self) -> String {
        Qualified(&self.schema, &self.name).to_string()
    }

    /// The leaves that stand on nodes of which `on` is true.
    fn leaves<'a>(
        &'a self,
        on: impl Fn(NodeId) -> bool + 'a,
    ) -> impl Iterator<Item = LeafName> + 'a {
        (0u16..).zip(&self.placement).filter(move |(_, node)| on(**node)).map(|(number, _)| {
            LeafName::new(self.table_id, &self.leaf_name, PartitionNumber(number))
        })
    }

    fn partition_clause(&self, partition: PartitionNumber) -> String {
        let Bound { modulus, remainder } = Bound::of(partition, self.placement.len(), &self.bounds);
        let parent = self.qualified_name();
        format!("PARTITION OF {parent} FOR VALUES WITH (MODULUS {modulus}, REMAINDER {remainder})")
    }
}

impl ColumnDefinition {
    fn clause(&self) -> String {
        let mut clause = format!("{} {}", quote_identifier(&self.name), self.type_name);
        if let Some(collation) = &self.collation {
            clause += &format!(" COLLATE {collation}");
        }
        if let Some(default) = &self.default {
            clause += &format!(" DEFAULT {default}");
        }
        if let Some(generated) = &self.generated {
            let kind = if self.is_virtual { "VIRTUAL" } else { "STORED" };
            clause += &format!(" GENERATED ALWAYS AS ({generated}) {kind}");
        }
        if self.not_null {
            clause += " NOT NULL";
        }
        clause
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sharding::{Range, Subpart, SubpartBound};

    fn column(name: &str, type_name: &str) -> ColumnDefinition {
        ColumnDefinition {
            name: name.into(),
            type_name: type_name.into(),
            collation: None,
            not_null: false,
            default: None,
            generated: None,
            is_virtual: false,
        }
    }

    fn definition() -> TableDefinition {
        TableDefinition {
            log: None,
            table_id: TableId(7),
            schema: "S".into(),
            name: "t".into(),
            leaf_name: "t".into(),
            columns: vec![
                ColumnDefinition { not_null: true, ..column("id", "bigint") },
                ColumnDefinition {
                    collation: Some("pg_catalog.\"C\"".into()),
                    default: Some("'x'::text".into()),
                    ..column("Name", "text")
                },
                ColumnDefinition {
                    generated: Some("(id * 2)".into()),
                    ..column("twice", "bigint")
                },
            ],
            sequences: vec![],
            constraints: vec![ConstraintDefinition {
                name: "t_pkey".into(),
                definition: "PRIMARY KEY (id)".into(),
            }],
            foreign_keys: vec![],
            indexes: vec!["CREATE INDEX t_name ON \"S\".t USING btree (\"Name\")".into()],
            distribution_columns: vec!["id".into()],
            group_id: TableId(7),
            placement: vec![NodeId(2), NodeId(1), NodeId(2)],
            leaf_options: vec!["fillfactor=70".into()],
            tablespace: None,
            column_settings: vec![],
            second_level: None,
            bounds: Vec::new(),
            partition_key: None,
            attaching: None,
            attachments: vec![],
        }
    }

    #[test]
    fn the_parent_carries_everything_but_leaves() {
        let statements = definition().parent_statements();
        assert_eq!(
            statements,
            [
                "CREATE TABLE \"S\".\"t\" (\"id\" bigint NOT NULL, \
                 \"Name\" text COLLATE pg_catalog.\"C\" DEFAULT 'x'::text, \
                 \"twice\" bigint GENERATED ALWAYS AS ((id * 2)) STORED, \
                 CONSTRAINT \"t_pkey\" PRIMARY KEY (id)) PARTITION BY HASH (\"id\")",
                "CREATE INDEX t_name ON \"S\".t USING btree (\"Name\")",
            ]
        );
    }

    #[test]
    fn the_parent_has_the_tablespace_of_its_partitions() {
        let tablespace = Some("Fast".into());
        let statements = TableDefinition { tablespace, ..definition() }.parent_statements();
        assert!(statements[0].ends_with(" PARTITION BY HASH (\"id\") TABLESPACE \"Fast\""));
    }

    #[test]
    fn sequences_come_before_the_defaults_that_draw_from_them() {
        let serial = crate::sharding::sequence::tests::definition();
        let identity = SequenceDefinition {
            name: "other".into(),
            column: Some("twice".into()),
            identity: Some("BY DEFAULT".into()),
            type_name: "bigint".into(),
            ..serial.clone()
        };
        let sequences = vec![serial, identity];
        let statements = TableDefinition { sequences, ..definition() }.parent_statements();
        assert_eq!(statements.len(), 4);
        assert!(statements[0].starts_with("CREATE SEQUENCE \"S\".\"t_id_seq\""));
        let generated = "GENERATED BY DEFAULT AS IDENTITY (SEQUENCE NAME \"S\".\"other\"";
        assert!(statements[1].contains(generated));
        assert!(statements[2].ends_with("OWNED BY \"S\".\"t\".\"id\""));
    }

    #[test]
    fn each_partition_is_a_table_on_its_node_and_foreign_elsewhere() {
        let definition = definition();
        assert_eq!(
            definition.local_leaf_statements(NodeId(1)),
            ["CREATE TABLE shardman_data.\"shard_7_t_1\" PARTITION OF \"S\".\"t\" \
              FOR VALUES WITH (MODULUS 3, REMAINDER 1) WITH (fillfactor=70)"]
        );
        let foreign = definition.foreign_leaf_statements(NodeId(1));
        assert_eq!(foreign.len(), 2);
        assert_eq!(
            foreign[1],
            "CREATE FOREIGN TABLE shardman_remote.\"shard_7_t_2\" PARTITION OF \"S\".\"t\" \
             FOR VALUES WITH (MODULUS 3, REMAINDER 2) SERVER shardman"
        );
        assert!(definition.local_leaf_statements(NodeId(3)).is_empty());
    }

    #[test]
    fn subpartitions_have_the_storage() {
        let range = Range { lower: None, upper: Some("2026-01-01".into()) };
        let subpart = Subpart {
            number: 4,
            name: None,
            bound: SubpartBound::Range(range),
            is_detached: false,
        };
        let detached = Subpart { number: 5, is_detached: true, ..subpart.clone() };
        let subparts = vec![subpart, detached];
        let second_level =
            Some(SecondLevel { column: "At".into(), is_list: false, subparts, retention: None });
        let statements =
            TableDefinition { second_level, ..definition() }.local_leaf_statements(NodeId(1));
        assert_eq!(
            statements,
            [
                "CREATE TABLE shardman_data.\"shard_7_t_1\" PARTITION OF \"S\".\"t\" \
                 FOR VALUES WITH (MODULUS 3, REMAINDER 1) PARTITION BY RANGE (\"At\")",
                "CREATE TABLE shardman_data.\"shard_7_t_1_s4\" PARTITION OF \
                 shardman_data.\"shard_7_t_1\" FOR VALUES FROM (MINVALUE) TO ('2026-01-01') \
                 WITH (fillfactor=70)",
            ]
        );
    }
}
