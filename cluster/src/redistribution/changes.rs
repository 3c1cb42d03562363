//! What has changed in a table since its rows were copied: a sharded table of its own, which triggers on
//! the partitions write, holds what tells the rows apart. The tables are colocated, so a row and its
//! entry are committed at the same moment.

use super::PACE;
use crate::TableId;
use crate::digits::parse_digits;
use crate::identifier::{Qualified, quote_identifier};
use crate::sharding::{ColumnDefinition, TableDefinition};
use crate::sql_text::literal;

/// Rows that one statement deletes or copies.
const TOGETHER: usize = 500;

/// The changes of a table.
pub struct Changes<'a> {
    table: &'a TableDefinition,
    /// The distribution columns, then the others of a key.
    identity: Vec<&'a ColumnDefinition>,
    /// The operator of each that tells whether two values are the same, qualified.
    equalities: Vec<String>,
    /// Where the new table is made.
    schema: &'a str,
}

const PREFIX: &str = "changed_";

/// The name of the table that records the changes of `table`.
pub fn name_of_changes(table: TableId) -> String {
    format!("{PREFIX}{table}")
}

/// The inverse of [`name_of_changes`]; `None` for other names.
pub fn table_of_changes(name: &str) -> Option<TableId> {
    parse_digits(name.strip_prefix(PREFIX)?).map(TableId)
}

impl<'a> Changes<'a> {
    /// Describes the changes of a table whose rows `key` tells apart, together with the distribution columns.
    /// `equality` is the operator of a column, qualified: the search path is anybody's.
    pub fn new<E>(
        table: &'a TableDefinition,
        key: &[String],
        schema: &'a str,
        equality: impl FnMut(&ColumnDefinition) -> Result<String, E>,
    ) -> Result<Self, E> {
        let others = key.iter().filter(|column| !table.distribution_columns.contains(column));
        let names = table.distribution_columns.iter().chain(others);
        let find = |name: &String| table.columns.iter().find(|column| column.name == *name);
        let identity: Vec<_> = names.filter_map(find).collect();
        let equalities = identity.iter().copied().map(equality).collect::<Result<_, E>>()?;
        Ok(Changes { table, identity, equalities, schema })
    }

    /// The name of the table of changes, quoted and qualified.
    pub fn qualified_name(&self) -> String {
        let name = quote_identifier(&name_of_changes(self.table.table_id));
        format!("{}.{name}", quote_identifier(self.schema))
    }

    /// The statement that creates the table of changes.
    pub fn create(&self) -> String {
        let columns = self.identity.iter().map(|column| {
            let collation = column.collation.as_ref().map(|name| format!(" COLLATE {name}"));
            let name = quote_identifier(&column.name);
            format!("{name} {}{}", column.type_name, collation.unwrap_or_default())
        });
        let options = match self.table.placement.is_empty() {
            true => "is_local = true".to_owned(),
            false => {
                let (key, table) = (self.table.distributed_by(), self.table.qualified_name());
                format!("distributed_by = {}, colocate_with = {}", literal(&key), literal(&table))
            }
        };
        let columns = columns.collect::<Vec<_>>().join(", ");
        format!("CREATE TABLE {} ({columns}) WITH ({options})", self.qualified_name())
    }

    /// The query that reads the changes in batches. Each is a `text[]` of an array for each column, and its size.
    pub fn read(&self) -> String {
        let names = self.names("");
        let arrays = self.identity.iter().map(|column| {
            // Unlike a cast to text, concat() cannot be a user's function.
            format!("pg_catalog.concat(pg_catalog.array_agg({}))", quote_identifier(&column.name))
        });
        format!(
            "SELECT ARRAY[{}, pg_catalog.concat(pg_catalog.count(*))] FROM (
                 SELECT {names}, (pg_catalog.row_number() OVER () OPERATOR(pg_catalog.-) 1) OPERATOR(pg_catalog./) {TOGETHER} AS \" part\"
                 FROM (SELECT DISTINCT {names} FROM {}) AS d) AS n
             GROUP BY \" part\"",
            arrays.collect::<Vec<_>>().join(", "),
            self.qualified_name(),
        )
    }

    /// The statement that deletes a batch of changed rows from the new table.
    pub fn delete(&self, rows: &[String]) -> String {
        let new = self.new_table();
        format!("DELETE FROM {new} AS t USING {} WHERE {}", self.listed(rows), self.is_listed())
    }

    /// The statement that copies the current versions of a batch of changed rows.
    pub fn copy(&self, rows: &[String]) -> String {
        let of_these = format!(", {} WHERE {}", self.listed(rows), self.is_listed());
        self.copy_from(&of_these)
    }

    /// Copies all rows.
    pub fn copy_all(&self) -> String {
        self.copy_from(&format!(" WHERE {PACE}"))
    }

    /// Takes all rows out of the new table.
    pub fn delete_all(&self) -> String {
        format!("DELETE FROM {}", self.new_table())
    }

    /// The statement that deletes the changes that were read.
    pub fn forget(&self) -> String {
        format!("DELETE FROM {}", self.qualified_name())
    }

    fn copy_from(&self, rest: &str) -> String {
        let stored = self.table.columns.iter().filter(|column| column.generated.is_none());
        let names: Vec<_> = stored.map(|column| quote_identifier(&column.name)).collect();
        let read: Vec<_> = names.iter().map(|name| format!("t.{name}")).collect();
        // Another table may inherit from an ordinary one for a while.
        let only = if self.table.placement.is_empty() { "ONLY " } else { "" };
        format!(
            "INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE SELECT {} FROM {only}{} AS t{rest}",
            self.new_table(),
            names.join(", "),
            read.join(", "),
            self.table.qualified_name(),
        )
    }

    fn new_table(&self) -> String {
        Qualified(self.schema, &self.table.name).to_string()
    }

    fn names(&self, of: &str) -> String {
        let names = self.identity.iter().map(|it| format!("{of}{}", quote_identifier(&it.name)));
        names.collect::<Vec<_>>().join(", ")
    }

    fn listed(&self, rows: &[String]) -> String {
        let arrays = self.identity.iter().zip(rows);
        let arrays = arrays.map(|(column, values)| {
            format!("pg_catalog.unnest({}::{}[])", literal(values), column.type_name)
        });
        let arrays = arrays.collect::<Vec<_>>().join(", ");
        format!("ROWS FROM ({arrays}) AS c ({})", self.names(""))
    }

    fn is_listed(&self) -> String {
        let equal = self.identity.iter().zip(&self.equalities).map(|(column, equals)| {
            let name = quote_identifier(&column.name);
            let equal = format!("t.{name} {equals} c.{name}");
            match column.not_null {
                true => equal,
                false => format!("({equal} OR t.{name} IS NULL AND c.{name} IS NULL)"),
            }
        });
        equal.collect::<Vec<_>>().join(" AND ")
    }
}

/// Makes the function, in a node's schema for the job, by which `watch` has changes recorded.
pub fn watching_function(schema: &str) -> [String; 2] {
    let function = format!("{}.note()", quote_identifier(schema));
    [
        format!(
            "CREATE OR REPLACE FUNCTION {function} RETURNS trigger LANGUAGE c AS '$libdir/shardman', 'note_changed_row_wrapper'"
        ),
        // It writes to whatever table its arguments name.
        format!("REVOKE ALL ON FUNCTION {function} FROM PUBLIC"),
    ]
}

/// Has the changes of a partition, which is qualified and quoted, recorded. The function gets these arguments.
/// PostgreSQL lets no statement drop or change the `guarded` columns, which are none or all, as a list.
pub fn watch(schema: &str, partition: &str, arguments: &[u32], guarded: &str) -> [String; 3] {
    let of = if guarded.is_empty() { "" } else { " OF " };
    let arguments: Vec<_> = arguments.iter().map(|number| format!("'{number}'")).collect();
    let call =
        format!("EXECUTE FUNCTION {}.note({})", quote_identifier(schema), arguments.join(", "));
    [
        format!(
            "CREATE TRIGGER {CHANGED} AFTER INSERT OR UPDATE{of}{guarded} OR DELETE ON {partition} FOR EACH ROW {call}"
        ),
        format!(
            "CREATE TRIGGER {TRUNCATED} BEFORE TRUNCATE ON {partition} FOR EACH STATEMENT {call}"
        ),
        // Internal triggers are not for users to see or disable.
        format!(
            "UPDATE pg_catalog.pg_trigger SET tgisinternal = true, tgenabled = 'A'
             WHERE tgrelid OPERATOR(pg_catalog.=) {}::pg_catalog.regclass
               AND tgname OPERATOR(pg_catalog.=) ANY ('{{{CHANGED},{TRUNCATED}}}')",
            literal(partition)
        ),
    ]
}

/// The triggers on a partition.
const CHANGED: &str = "shardman_changed";
const TRUNCATED: &str = "shardman_truncated";
