//! The statements that rebuild a table with other partitions, or as another kind of table.
//!
//! The new table is made and filled in a schema of its own, so that the current one can be read meanwhile. Then it
//! takes the current one's place.

mod changes;
mod local_copy;
mod replicas;
mod views;

use crate::digits::parse_digits;
use crate::identifier::quote_identifier;
use crate::jobs::JobId;
use crate::metadata::SequenceBounds;
use crate::sharding::{NOT_VALID, SequenceDefinition, TableDefinition};
use crate::sql_text::{Piece, pieces};

pub use changes::{Changes, name_of_changes, table_of_changes, watch, watching_function};
pub use local_copy::copy_locally;
pub use replicas::ReplicaWait;
pub use views::redirect_views;

/// Where the new tables are until they take the places of the current ones.
const SCHEMA: &str = "shardman_new_";

/// A condition that all rows `t` of a copy pass: it counts them, and slows the copy down.
const PACE: &str = "shardman.pace_copy(pg_catalog.pg_column_size(t.*))";

/// The schema in which a transaction rebuilds tables. `transaction` must be unique.
pub fn schema_of(transaction: &str) -> String {
    format!("{SCHEMA}{transaction}")
}

/// The schema in which a job rebuilds tables.
pub fn schema_of_job(job: JobId) -> String {
    format!("{SCHEMA}job{job}")
}

/// The job that a schema belongs to.
pub fn job_of_schema(schema: &str) -> Option<JobId> {
    parse_digits(schema.strip_prefix(SCHEMA)?.strip_prefix("job")?).map(JobId)
}

/// Adds NOT VALID to a statement that creates a foreign key which the rows are known to satisfy. Other statements are
/// unchanged.
pub fn without_validation(statement: &str) -> String {
    let is_key = statement.starts_with("ALTER TABLE ") && !statement.ends_with(NOT_VALID);
    format!("{statement}{}", if is_key { NOT_VALID } else { "" })
}

/// The statements that rebuild a table, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebuildPlan {
    /// Lets the owner read all rows.
    pub open: Vec<String>,
    /// Makes the new table.
    pub create: Vec<String>,
    /// Copies the rows.
    pub copy: String,
    /// Makes its indexes.
    pub indexes: Vec<String>,
    /// Keeps sequences that the current table is about to take with it.
    pub release: Vec<String>,
    /// Puts the new table into the place of the current one, which is gone by then.
    pub replace: String,
    /// Makes sequences of this node in the places of those that went with the current table.
    pub local_sequences: Vec<String>,
    /// The table's columns get their sequences back.
    pub sequences: Vec<String>,
    /// Gives it its foreign keys, when all tables are in their places.
    pub foreign_keys: Vec<String>,
    /// Adds the new table's triggers, policies and other attachments.
    pub attach: Vec<String>,
}

/// What the new table is to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// A sharded or replicated table, with these elements of a WITH list.
    Managed(Vec<String>),
    /// An ordinary table of this node.
    Ordinary {
        /// The table's owner, quoted.
        owner: String,
        /// The table's sequences that other objects use, too, by name. These stay on all nodes.
        shared_sequences: Vec<String>,
    },
}

/// Builds the statements that rebuild a table in `schema`. `unused` returns a value that a sequence has not given out.
pub fn plan_rebuild<E>(
    present: &TableDefinition,
    wanted: Wanted,
    schema: &str,
    mut unused: impl FnMut(&SequenceDefinition) -> Result<i64, E>,
) -> Result<RebuildPlan, E> {
    let (options, is_managed) = match &wanted {
        Wanted::Managed(options) => (options.clone(), true),
        // Explicit, because new tables may be distributed by default.
        Wanted::Ordinary { .. } => (vec!["is_local = true".to_owned()], false),
    };
    let is_identity = |sequence: &&SequenceDefinition| sequence.identity.is_some();
    let table = present.qualified_name();
    let new = TableDefinition {
        schema: schema.to_owned(),
        // The WITH list says it.
        distribution_columns: Vec::new(),
        partition_key: None,
        leaf_options: present.leaf_options.iter().cloned().chain(options).collect(),
        indexes: Vec::new(),
        sequences: present.sequences.iter().filter(is_identity).cloned().collect(),
        ..present.clone()
    };
    let mut made = new.clone();
    made.sequences.iter_mut().for_each(|sequence| sequence.schema = schema.to_owned());
    // The sequence of an ordinary table is its node's alone until that table is gone, and a table that
    // becomes an ordinary one gets another sequence then.
    let mut defaults = Vec::new();
    for column in made.columns.iter_mut().filter(|_| present.placement.is_empty() || !is_managed) {
        let is_serial = present.sequences.iter().any(|it| it.column.as_ref() == Some(&column.name));
        if let Some(default) = column.default.take_if(|_| is_serial) {
            let name = quote_identifier(&column.name);
            defaults.push(format!("ALTER TABLE {table} ALTER {name} SET DEFAULT {default}"));
        }
    }
    let columns = present.stored_columns();
    let mut remaking = RebuildPlan {
        create: made.parent_statements(),
        copy: match columns.is_empty() {
            true => format!("INSERT INTO {} SELECT FROM {table}", new.qualified_name()),
            false => format!(
                "INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {table}",
                new.qualified_name()
            ),
        },
        indexes: present.indexes.iter().map(|it| index_of(it, &new.qualified_name())).collect(),
        ..RebuildPlan::default()
    };
    // Before the rows: storage and compression apply only to rows that come later, and replicas
    // could not follow such a change in the transaction that writes the last rows.
    let settings = present.column_settings.iter();
    remaking.create.extend(settings.map(|it| alteration_of(it, &new.qualified_name())));
    // It is forced again by an attachment.
    if present.attachments.iter().any(|it| it.ends_with(" FORCE ROW LEVEL SECURITY")) {
        remaking.open.push(format!("ALTER TABLE {table} NO FORCE ROW LEVEL SECURITY"));
    }
    let moved = format!(
        "ALTER TABLE {} SET SCHEMA {}",
        new.qualified_name(),
        quote_identifier(&present.schema)
    );
    remaking.replace = moved;
    remaking.sequences = defaults;
    for sequence in &present.sequences {
        let name = sequence.qualified_name();
        if is_identity(&sequence) {
            if is_managed && has_own_block_size(sequence) {
                let size = sequence.block_size;
                remaking.attach.push(format!("ALTER SEQUENCE {name} SET (block_size = {size})"));
            }
            let next = unused(sequence)?;
            remaking.attach.push(format!("ALTER SEQUENCE {name} RESTART WITH {next}"));
        } else if let Some(owned) = sequence.owned_by_statement() {
            let release = format!("ALTER SEQUENCE {name} OWNED BY NONE");
            match &wanted {
                Wanted::Managed(_) => {
                    remaking.release.push(release);
                    remaking.sequences.push(owned);
                }
                // A sequence of all nodes belongs to no table of one.
                Wanted::Ordinary { shared_sequences, .. }
                    if shared_sequences.contains(&sequence.name) =>
                {
                    remaking.release.push(release);
                }
                Wanted::Ordinary { owner, .. } => remaking.local_sequences.extend([
                    sequence.create_statement(),
                    format!("ALTER SEQUENCE {name} RESTART WITH {}", unused(sequence)?),
                    format!("ALTER SEQUENCE {name} OWNER TO {owner}"),
                    owned,
                ]),
            }
        }
        // Also of a sequence that stays: its grants are revoked with those that the new table has by default.
        remaking.attach.extend(sequence.attachments.iter().cloned());
    }
    remaking.attach.extend(present.attachments.iter().cloned());
    let foreign_keys = present.foreign_keys.iter().flat_map(|key| key.statements(&table));
    remaking.foreign_keys.extend(foreign_keys);
    Ok(remaking)
}

fn has_own_block_size(sequence: &SequenceDefinition) -> bool {
    let SequenceDefinition { start: first, increment, min, max, cycle, .. } = *sequence;
    sequence.block_size != SequenceBounds { first, increment, min, max, cycle }.default_block_size()
}

/// An `ALTER TABLE schema.name …`, for another table.
fn alteration_of(statement: &str, table: &str) -> String {
    let from_the_dot = pieces(statement).skip_while(|(_, piece)| *piece != Piece::Sign('.'));
    // A quoted name with a quote in it is several pieces, and none of them is a word.
    match from_the_dot.skip(2).find(|(_, piece)| matches!(piece, Piece::Word(_))) {
        Some((action, _)) => format!("ALTER TABLE {table} {}", &statement[action..]),
        None => statement.to_owned(),
    }
}

/// A `CREATE INDEX` as PostgreSQL prints it, for another table.
fn index_of(statement: &str, table: &str) -> String {
    // The index's name may be quoted and have any text in it.
    let mut is_quoted = false;
    let on = statement.char_indices().find(|(at, c)| {
        is_quoted ^= *c == '"';
        !is_quoted && statement[*at..].starts_with(" ON ")
    });
    let Some((on, _)) = on else { return statement.to_owned() };
    let rest = &statement[on + " ON ".len()..];
    let end = rest.char_indices().find(|(at, c)| {
        is_quoted ^= *c == '"';
        !is_quoted && rest[*at..].starts_with(" USING ")
    });
    let Some((end, _)) = end else { return statement.to_owned() };
    format!("{} ON {table}{}", &statement[..on], &rest[end..])
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::sharding::{ColumnDefinition, ForeignKeyDefinition};
    use crate::{NodeId, SequenceId, TableId};

    fn column(name: &str, generated: Option<&str>) -> ColumnDefinition {
        ColumnDefinition {
            name: name.into(),
            type_name: "bigint".into(),
            collation: None,
            not_null: false,
            default: None,
            generated: generated.map(Into::into),
            is_virtual: false,
        }
    }

    fn sequence(column: &str, identity: Option<&str>) -> SequenceDefinition {
        SequenceDefinition {
            sequence_id: SequenceId(1),
            first: 1,
            block_size: SequenceBounds { first: 1, increment: 1, min: 1, max: 100, cycle: false }
                .default_block_size(),
            schema: "s".into(),
            name: format!("t_{column}_seq"),
            type_name: "bigint".into(),
            is_unlogged: false,
            start: 1,
            increment: 1,
            min: 1,
            max: 100,
            cycle: false,
            column: Some(column.into()),
            table: Some("\"s\".\"t\"".into()),
            identity: identity.map(Into::into),
            attachments: vec![],
        }
    }

    fn table() -> TableDefinition {
        TableDefinition {
            log: None,
            table_id: TableId(1),
            schema: "s".into(),
            name: "t".into(),
            leaf_name: "t".into(),
            columns: vec![column("a", None), column("b", None), column("twice", Some("(a * 2)"))],
            sequences: vec![sequence("a", Some("ALWAYS")), sequence("b", None)],
            constraints: vec![],
            foreign_keys: vec![ForeignKeyDefinition {
                name: "k".into(),
                definition: "FOREIGN KEY (b) REFERENCES s.u(id)".into(),
                references: TableId(2),
                comment: Some("it's a key".into()),
            }],
            indexes: vec!["CREATE INDEX \"x ON y\" ON s.t USING btree (b)".into()],
            distribution_columns: vec!["a".into()],
            group_id: TableId(1),
            placement: vec![NodeId(1)],
            leaf_options: vec!["fillfactor=70".into()],
            tablespace: None,
            column_settings: vec![],
            second_level: None,
            bounds: Vec::new(),
            partition_key: None,
            attaching: None,
            attachments: vec!["ALTER TABLE s.t FORCE ROW LEVEL SECURITY".into()],
        }
    }

    #[test]
    fn changed_rows_are_known_by_key_and_distribution_columns() {
        let table = TableDefinition {
            distribution_columns: vec!["b".into()],
            columns: vec![
                column("a", None),
                ColumnDefinition { not_null: true, ..column("b", None) },
            ],
            ..table()
        };
        let equality = |_: &ColumnDefinition| Ok("OPERATOR(x.=)".to_owned());
        let key = ["a".into(), "b".into()];
        let Ok::<_, Infallible>(changes) = Changes::new(&table, &key, "new", equality);
        assert_eq!(
            changes.create(),
            "CREATE TABLE \"new\".\"changed_1\" (\"b\" bigint, \"a\" bigint) WITH (distributed_by = '\"b\"', colocate_with = '\"s\".\"t\"')"
        );
        assert_eq!(
            changes.delete(&["{1}".into(), "{2}".into()]),
            "DELETE FROM \"new\".\"t\" AS t USING ROWS FROM (pg_catalog.unnest('{1}'::bigint[]), pg_catalog.unnest('{2}'::bigint[])) AS c (\"b\", \"a\") WHERE t.\"b\" OPERATOR(x.=) c.\"b\" AND (t.\"a\" OPERATOR(x.=) c.\"a\" OR t.\"a\" IS NULL AND c.\"a\" IS NULL)"
        );
        assert!(changes.copy(&["{1}".into(), "{2}".into()]).starts_with(
            "INSERT INTO \"new\".\"t\" (\"a\", \"b\") OVERRIDING SYSTEM VALUE SELECT t.\"a\", t.\"b\" FROM \"s\".\"t\" AS t, "
        ));
        let ordinary = TableDefinition { placement: Vec::new(), ..table.clone() };
        let Ok::<_, Infallible>(changes) = Changes::new(&ordinary, &key, "new", equality);
        assert!(changes.copy_all().contains(" FROM ONLY \"s\".\"t\" "));
        assert_eq!(table_of_changes("changed_1"), Some(TableId(1)));
        assert_eq!(table_of_changes("changed_"), None);
    }

    #[test]
    fn a_node_fills_its_own_partitions_from_those_that_have_their_rows() {
        let present = TableDefinition { placement: [1, 2, 2, 2].map(NodeId).into(), ..table() };
        let new = TableDefinition {
            table_id: TableId(2),
            placement: [1, 2].map(NodeId).into(),
            ..table()
        };
        let statements = copy_locally(&present, &new, NodeId(1));
        let [emptied, own, other] = &statements[..] else { panic!("{statements:?}") };
        assert_eq!(emptied, "DELETE FROM shardman_data.\"shard_2_t_0\"");
        assert!(own.contains(" FROM shardman_data.\"shard_1_t_0\" "), "{own}");
        assert!(other.contains(" FROM shardman_remote.\"shard_1_t_2\" "), "{other}");
    }

    #[test]
    fn schemas_tell_their_job() {
        assert_eq!(job_of_schema(&schema_of_job(JobId(7))), Some(JobId(7)));
        assert_eq!(job_of_schema(&schema_of("0a7f")), None);
    }

    #[test]
    fn the_new_table_is_made_beside_the_present_one() {
        let wanted = Wanted::Managed(vec!["distributed_by = 'b'".to_owned()]);
        let Ok::<_, Infallible>(made) = plan_rebuild(&table(), wanted, "new", |_| Ok(7));
        assert_eq!(made.open, ["ALTER TABLE \"s\".\"t\" NO FORCE ROW LEVEL SECURITY"]);
        assert_eq!(made.create.len(), 1);
        assert!(made.create[0].starts_with("CREATE TABLE \"new\".\"t\" (\"a\" bigint GENERATED ALWAYS AS IDENTITY (SEQUENCE NAME \"new\".\"t_a_seq\""));
        assert!(made.create[0].ends_with(" WITH (fillfactor=70, distributed_by = 'b')"));
        let copied = "INSERT INTO \"new\".\"t\" (\"a\", \"b\") OVERRIDING SYSTEM VALUE SELECT \"a\", \"b\" FROM \"s\".\"t\"";
        assert_eq!(made.copy, copied);
        assert_eq!(made.indexes, ["CREATE INDEX \"x ON y\" ON \"new\".\"t\" USING btree (b)"]);
    }

    #[test]
    fn sequences_go_on_where_they_are() {
        let wanted = Wanted::Managed(Vec::new());
        let Ok::<_, Infallible>(made) = plan_rebuild(&table(), wanted, "new", |_| Ok(7));
        assert_eq!(made.release, ["ALTER SEQUENCE \"s\".\"t_b_seq\" OWNED BY NONE"]);
        assert_eq!(made.replace, "ALTER TABLE \"new\".\"t\" SET SCHEMA \"s\"");
        assert_eq!(made.sequences, ["ALTER SEQUENCE \"s\".\"t_b_seq\" OWNED BY \"s\".\"t\".\"b\""]);
        assert_eq!(
            made.attach,
            [
                "ALTER SEQUENCE \"s\".\"t_a_seq\" RESTART WITH 7",
                "ALTER TABLE s.t FORCE ROW LEVEL SECURITY"
            ]
        );
        assert_eq!(
            made.foreign_keys,
            [
                "ALTER TABLE \"s\".\"t\" ADD CONSTRAINT \"k\" FOREIGN KEY (b) REFERENCES s.u(id)",
                "COMMENT ON CONSTRAINT \"k\" ON \"s\".\"t\" IS 'it''s a key'",
            ]
        );
    }

    #[test]
    fn an_ordinary_table_gets_a_sequence_of_its_own_unless_others_use_the_present_one() {
        let remake_with = |shared_sequences| {
            let wanted = Wanted::Ordinary { owner: "o".into(), shared_sequences };
            let Ok::<_, Infallible>(made) = plan_rebuild(&table(), wanted, "new", |_| Ok(7));
            made
        };
        let alone = remake_with(vec![]);
        assert_eq!(alone.release, [""; 0]);
        assert_eq!(
            alone.local_sequences[1..],
            [
                "ALTER SEQUENCE \"s\".\"t_b_seq\" RESTART WITH 7",
                "ALTER SEQUENCE \"s\".\"t_b_seq\" OWNER TO o",
                "ALTER SEQUENCE \"s\".\"t_b_seq\" OWNED BY \"s\".\"t\".\"b\"",
            ]
        );
        let shared = remake_with(vec!["t_b_seq".into()]);
        assert_eq!(shared.release, ["ALTER SEQUENCE \"s\".\"t_b_seq\" OWNED BY NONE"]);
        assert_eq!(shared.local_sequences, [""; 0]);
    }

    #[test]
    fn columns_get_their_settings_before_the_rows_come() {
        let setting = r#"ALTER TABLE "a . b"."c ""d" ALTER COLUMN b SET STORAGE MAIN"#;
        let table = TableDefinition { column_settings: vec![setting.into()], ..table() };
        let Ok::<_, Infallible>(made) =
            plan_rebuild(&table, Wanted::Managed(vec![]), "new", |_| Ok(7));
        assert_eq!(made.create[1..], [r#"ALTER TABLE "new"."t" ALTER COLUMN b SET STORAGE MAIN"#]);
    }
}
