//! What a transaction did to a partition, as SQL over its copy.

use std::collections::HashMap;

use super::change::Column;
use super::{Change, Malformed, Relation, Tuple, Value};
use crate::identifier::quote_identifier;
use crate::sql_text;

/// Rows of one INSERT at most.
const ROWS_TOGETHER: u64 = 200;
/// An INSERT of several rows stays below this length. PostgreSQL cannot parse a statement of 1 GB.
const BYTES_TOGETHER: usize = 1 << 20;

/// Types of which equal values look the same, so that an index on them serves
/// to find a row by all of its columns: bool, bytea, int8, int2, int4, text,
/// oid, bpchar, varchar, date, timestamp, timestamptz, uuid.
const PLAINLY_EQUAL: [u32; 13] = [16, 17, 20, 21, 23, 25, 26, 1042, 1043, 1082, 1114, 1184, 2950];

/// One statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    /// The statement's text.
    pub sql: String,
    /// The name of the partition that it changes.
    pub relation: String,
    /// The number of rows that it must change; `None` for any.
    pub rows: Option<u64>,
    /// The values of `$1`, `$2`, ….
    pub parameters: Vec<DomainValue>,
}

/// A value that is written to a column of a domain. As a literal it would be checked against all
/// constraints of the domain, also those that are NOT VALID and younger than the row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DomainValue {
    /// The domain's OID on this node.
    pub domain: u32,
    /// The value as the source has printed it; `None` for NULL.
    pub text: Option<String>,
}

/// Turns messages into statements, in their order.
#[derive(Debug)]
pub struct ChangesAsSql {
    /// The schema of the transfer targets.
    schema: &'static str,
    relations: HashMap<u32, Relation>,
    insert: Option<Insert>,
}

/// An INSERT that may take more rows.
#[derive(Debug)]
struct Insert {
    relation: u32,
    statement: Statement,
    rows: u64,
    /// The total size of the values.
    bytes: usize,
}

impl Insert {
    fn has_room_for(&self, row: &Tuple) -> bool {
        self.rows < ROWS_TOGETHER && self.bytes + bytes_of(row) < BYTES_TOGETHER
    }

    fn add(&mut self, relation: &Relation, row: &Tuple) -> Result<(), Malformed> {
        let Statement { sql, parameters, .. } = &mut self.statement;
        let stored = columns(relation, row)?.filter(|(column, _)| !column.is_generated);
        let values = stored.map(|(column, value)| written(column, value, parameters));
        let values = values.collect::<Result<Vec<_>, _>>()?.join(", ");
        *sql += &format!("{}({values})", if self.rows == 0 { "" } else { ", " });
        self.rows += 1;
        self.bytes += bytes_of(row);
        Ok(())
    }
}

fn bytes_of(row: &Tuple) -> usize {
    row.values.iter().map(|value| if let Value::Text(text) = value { text.len() } else { 0 }).sum()
}

impl ChangesAsSql {
    /// Creates a converter for transfer targets in `schema`.
    pub fn within(schema: &'static str) -> Self {
        ChangesAsSql { schema, relations: HashMap::new(), insert: None }
    }

    /// Takes one message; returns the statements that are ready.
    pub fn take(&mut self, change: Change) -> Result<Vec<Statement>, Malformed> {
        let mut ready = Vec::new();
        if let Change::Insert { relation, new } = &change {
            let fits = |open: &mut Insert| open.relation == *relation && open.has_room_for(new);
            let mut insert = match self.insert.take_if(fits) {
                Some(open) => open,
                None => {
                    ready.extend(self.finish());
                    self.insert_into(*relation)?
                }
            };
            insert.add(self.relation(*relation)?, new)?;
            self.insert = Some(insert);
            return Ok(ready);
        }
        ready.extend(self.finish());
        match change {
            Change::Relation(relation) => {
                self.relations.insert(relation.id, relation);
            }
            Change::Update { relation, old, new } => ready.extend(self.update(relation, old, new)?),
            Change::Delete { relation, old } => {
                let relation = self.relation(relation)?;
                let sql = format!(
                    "DELETE FROM {} WHERE {}",
                    self.name(relation),
                    row_condition(relation, &old, &self.name(relation))?
                );
                ready.push(statement(relation, sql, Some(1)));
            }
            Change::Truncate { relations } => {
                for relation in relations {
                    let relation = self.relation(relation)?;
                    ready.push(statement(
                        relation,
                        format!("TRUNCATE {}", self.name(relation)),
                        None,
                    ));
                }
            }
            _ => {}
        }
        Ok(ready)
    }

    /// Returns the INSERT that is still collecting rows, if any.
    pub fn finish(&mut self) -> Option<Statement> {
        let Insert { statement, rows, .. } = self.insert.take()?;
        Some(Statement { rows: Some(rows), ..statement })
    }

    fn name(&self, relation: &Relation) -> String {
        format!("{}.{}", self.schema, quote_identifier(&relation.name))
    }

    fn relation(&self, id: u32) -> Result<&Relation, Malformed> {
        self.relations.get(&id).ok_or(Malformed)
    }

    fn insert_into(&self, id: u32) -> Result<Insert, Malformed> {
        let relation = self.relation(id)?;
        let written = relation.columns.iter().filter(|column| !column.is_generated);
        let columns: Vec<_> = written.map(|column| quote_identifier(&column.name)).collect();
        let sql = format!("INSERT INTO {} ({}) VALUES ", self.name(relation), columns.join(", "));
        Ok(Insert { relation: id, statement: statement(relation, sql, None), rows: 0, bytes: 0 })
    }

    fn update(
        &self,
        id: u32,
        old: Option<Tuple>,
        new: Tuple,
    ) -> Result<Option<Statement>, Malformed> {
        let relation = self.relation(id)?;
        let (mut assignments, mut parameters) = (Vec::new(), Vec::new());
        for (column, value) in columns(relation, &new)? {
            if *value != Value::Unchanged && !column.is_generated {
                assignments.push(format!(
                    "{} = {}",
                    quote_identifier(&column.name),
                    written(column, value, &mut parameters)?
                ));
            }
        }
        if assignments.is_empty() {
            return Ok(None);
        }
        let table = self.name(relation);
        let which = row_condition(relation, &old.unwrap_or(Tuple { is_key: true, ..new }), &table)?;
        let sql = format!("UPDATE {table} SET {} WHERE {which}", assignments.join(", "));
        Ok(Some(Statement { parameters, ..statement(relation, sql, Some(1)) }))
    }
}

fn statement(relation: &Relation, sql: String, rows: Option<u64>) -> Statement {
    Statement { sql, relation: relation.name.clone(), rows, parameters: Vec::new() }
}

fn columns<'a>(
    relation: &'a Relation,
    tuple: &'a Tuple,
) -> Result<impl Iterator<Item = (&'a Column, &'a Value)>, Malformed> {
    if relation.columns.len() != tuple.values.len() {
        return Err(Malformed);
    }
    Ok(relation.columns.iter().zip(&tuple.values))
}

/// The condition that finds one row: by its key, or the first of those that look
/// the same.
fn row_condition(relation: &Relation, tuple: &Tuple, table: &str) -> Result<String, Malformed> {
    let mut conditions = Vec::new();
    for (column, value) in columns(relation, tuple)? {
        if !column.is_key || *value == Value::Unchanged {
            continue;
        }
        let quoted = quote_identifier(&column.name);
        if *value == Value::Null {
            // IS NULL would also be true of a composite value whose fields are all NULL.
            conditions.push(format!("{quoted} IS NOT DISTINCT FROM NULL"));
            continue;
        }
        // COALESCE gives the literal the column's type, which `=` does not do for composite types
        // and aliases of oid. The planner reduces it to a constant.
        let value = format!("COALESCE({}, {quoted})", literal(value)?);
        if !relation.is_full || PLAINLY_EQUAL.contains(&column.type_oid) {
            conditions.push(format!("{quoted} = {value}"));
        } else {
            // format() prints NULL as an empty string.
            conditions.push(format!("{quoted} IS DISTINCT FROM NULL"));
        }
        if relation.is_full {
            // Both sides are printed on this node, so the source's settings do not matter. A cast to
            // text would lose some differences, such as trailing blanks.
            let print = |what: &str| format!("pg_catalog.format('%s', {what})");
            conditions.push(format!(
                "{} COLLATE pg_catalog.\"C\" OPERATOR(pg_catalog.=) {}",
                print(&quoted),
                print(&value)
            ));
        }
    }
    if conditions.is_empty() {
        return Err(Malformed);
    }
    let conditions = conditions.join(" AND ");
    if relation.is_full {
        let first = |column| {
            format!("{column} = (SELECT {column} FROM {table} WHERE {conditions} LIMIT 1)")
        };
        // Rows that look the same are in one range, whichever is the first.
        return Ok(match relation.has_ranges {
            true => format!("{} AND {}", first("ctid"), first("tableoid")),
            false => first("ctid"),
        });
    }
    Ok(conditions)
}

/// A value for a column: a literal, or for a domain the next parameter.
fn written(
    column: &Column,
    value: &Value,
    parameters: &mut Vec<DomainValue>,
) -> Result<String, Malformed> {
    let Some(domain) = column.domain else { return literal(value) };
    let text = match value {
        Value::Null => None,
        Value::Unchanged => return Err(Malformed),
        Value::Text(text) => Some(text.clone()),
    };
    parameters.push(DomainValue { domain, text });
    Ok(format!("${}", parameters.len()))
}

fn literal(value: &Value) -> Result<String, Malformed> {
    match value {
        Value::Null => Ok("NULL".into()),
        Value::Unchanged => Err(Malformed),
        Value::Text(text) => Ok(sql_text::literal(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(name: &str, is_key: bool, type_oid: u32) -> Column {
        Column { name: name.into(), is_key, type_oid, is_generated: false, domain: None }
    }

    fn relation(is_full: bool) -> Change {
        let columns = vec![column("id", true, 20), column("It's", is_full, 114)];
        Change::Relation(Relation {
            id: 1,
            name: "Shard".into(),
            is_full,
            has_ranges: false,
            columns,
        })
    }

    fn tuple(values: [Option<&str>; 2], is_key: bool) -> Tuple {
        let value = |value: Option<&str>| match value {
            None => Value::Null,
            Some("…") => Value::Unchanged,
            Some(text) => Value::Text(text.into()),
        };
        Tuple { values: values.map(value).to_vec(), is_key }
    }

    fn sql(is_full: bool, changes: Vec<Change>) -> Vec<(String, Option<u64>)> {
        let mut converter = ChangesAsSql::within("shardman_moving");
        converter.take(relation(is_full)).unwrap();
        let mut statements = Vec::new();
        for change in changes {
            statements.extend(converter.take(change).unwrap());
        }
        statements.extend(converter.finish());
        statements.into_iter().map(|statement| (statement.sql, statement.rows)).collect()
    }

    #[test]
    fn rows_inserted_one_after_the_other_go_together() {
        let insert = |id| Change::Insert { relation: 1, new: tuple([Some(id), None], false) };
        let statements = sql(false, vec![insert("1"), insert("2")]);
        let expected = "INSERT INTO shardman_moving.\"Shard\" (\"id\", \"It's\") VALUES ('1', NULL), ('2', NULL)";
        assert_eq!(statements, [(expected.into(), Some(2))]);
    }

    #[test]
    fn values_of_domains_are_parameters() {
        let columns =
            vec![column("id", true, 20), Column { domain: Some(7), ..column("d", false, 9) }];
        let relation =
            Relation { id: 1, name: "t".into(), is_full: false, has_ranges: false, columns };
        let mut converter = ChangesAsSql::within("s");
        converter.take(Change::Relation(relation)).unwrap();
        for values in [[Some("1"), Some("x")], [Some("2"), None]] {
            converter.take(Change::Insert { relation: 1, new: tuple(values, false) }).unwrap();
        }
        let insert = converter.finish().unwrap();
        assert_eq!(insert.sql, r#"INSERT INTO s."t" ("id", "d") VALUES ('1', $1), ('2', $2)"#);
        let value = |text: Option<&str>| DomainValue { domain: 7, text: text.map(Into::into) };
        assert_eq!(insert.parameters, [value(Some("x")), value(None)]);
    }

    #[test]
    fn long_rows_are_inserted_by_several_statements() {
        let long = "x".repeat(BYTES_TOGETHER * 2 / 5);
        let insert =
            |id| Change::Insert { relation: 1, new: tuple([Some(id), Some(&long)], false) };
        let statements = sql(false, ["1", "2", "3"].map(insert).into());
        let rows: Vec<_> = statements.iter().map(|(_, rows)| *rows).collect();
        assert_eq!(rows, [Some(2), Some(1)]);
    }

    #[test]
    fn a_row_is_found_by_its_old_key_and_long_values_that_stay_are_left_alone() {
        let old = Some(tuple([Some("1"), None], true));
        let new = tuple([Some("2"), Some("…")], false);
        let statements = sql(false, vec![Change::Update { relation: 1, old, new }]);
        let expected = "UPDATE shardman_moving.\"Shard\" SET \"id\" = '2' WHERE \"id\" = COALESCE('1', \"id\")";
        assert_eq!(statements, [(expected.into(), Some(1))]);
    }

    #[test]
    fn without_a_key_one_row_that_looks_the_same_goes() {
        let old = tuple([Some("1"), Some(r"a\'b")], false);
        let statements = sql(true, vec![Change::Delete { relation: 1, old }]);
        let expected = "DELETE FROM shardman_moving.\"Shard\" WHERE ctid = (SELECT ctid FROM shardman_moving.\"Shard\" \
             WHERE \"id\" = COALESCE('1', \"id\") \
             AND pg_catalog.format('%s', \"id\") COLLATE pg_catalog.\"C\" OPERATOR(pg_catalog.=) pg_catalog.format('%s', COALESCE('1', \"id\")) \
             AND \"It's\" IS DISTINCT FROM NULL \
             AND pg_catalog.format('%s', \"It's\") COLLATE pg_catalog.\"C\" OPERATOR(pg_catalog.=) pg_catalog.format('%s', COALESCE(E'a\\\\''b', \"It's\")) LIMIT 1)";
        assert_eq!(statements, [(expected.into(), Some(1))]);
    }

    #[test]
    fn a_row_without_a_key_is_looked_for_in_its_own_range() {
        let mut converter = ChangesAsSql::within("shardman_moving");
        let columns = vec![column("id", true, 20)];
        let relation =
            Relation { id: 1, name: "t".into(), is_full: true, has_ranges: true, columns };
        converter.take(Change::Relation(relation)).unwrap();
        let old = Tuple { values: vec![Value::Null], is_key: false };
        let statements = converter.take(Change::Delete { relation: 1, old }).unwrap();
        assert_eq!(
            statements[0].sql,
            "DELETE FROM shardman_moving.\"t\" \
             WHERE ctid = (SELECT ctid FROM shardman_moving.\"t\" WHERE \"id\" IS NOT DISTINCT FROM NULL LIMIT 1) \
             AND tableoid = (SELECT tableoid FROM shardman_moving.\"t\" WHERE \"id\" IS NOT DISTINCT FROM NULL LIMIT 1)"
        );
    }

    #[test]
    fn generated_columns_tell_rows_apart_and_are_not_written() {
        let twice = Column { is_generated: true, ..column("twice", true, 20) };
        let columns = vec![column("id", true, 20), twice];
        let mut converter = ChangesAsSql::within("shardman_moving");
        let relation =
            Relation { id: 1, name: "t".into(), is_full: true, has_ranges: false, columns };
        converter.take(Change::Relation(relation)).unwrap();
        let row = |values| tuple(values, false);
        let new = row([Some("1"), Some("2")]);
        converter.take(Change::Insert { relation: 1, new }).unwrap();
        let (old, new) = (Some(row([Some("1"), Some("2")])), row([Some("3"), Some("6")]));
        let statements = converter.take(Change::Update { relation: 1, old, new }).unwrap();
        assert_eq!(statements[0].sql, "INSERT INTO shardman_moving.\"t\" (\"id\") VALUES ('1')");
        let update = &statements[1].sql;
        assert!(
            update.contains("SET \"id\" = '3' WHERE")
                && update.contains("\"twice\" = COALESCE('2'"),
            "{update}"
        );
    }

    #[test]
    fn an_insert_comes_before_what_follows_it() {
        let insert = Change::Insert { relation: 1, new: tuple([Some("1"), None], false) };
        let truncate = Change::Truncate { relations: vec![1] };
        let statements = sql(false, vec![insert, truncate]);
        assert!(statements[0].0.starts_with("INSERT"), "{statements:?}");
        assert_eq!(statements[1], ("TRUNCATE shardman_moving.\"Shard\"".into(), None));
    }

    #[test]
    fn a_statement_says_what_it_changes_whatever_is_in_its_rows() {
        let mut converter = ChangesAsSql::within("shardman_moving");
        converter.take(relation(false)).unwrap();
        let other = Relation {
            id: 2,
            name: "other".into(),
            is_full: false,
            has_ranges: false,
            columns: vec![],
        };
        converter.take(Change::Relation(other)).unwrap();
        let new = tuple([Some("1"), Some("shardman_moving.\"other\"")], false);
        converter.take(Change::Insert { relation: 1, new }).unwrap();
        let insert = converter.take(Change::Truncate { relations: vec![2] }).unwrap();
        let relations: Vec<_> = insert.iter().map(|statement| &*statement.relation).collect();
        assert_eq!(relations, ["Shard", "other"]);
    }

    #[test]
    fn a_relation_that_is_told_in_between_loses_no_row() {
        let insert = Change::Insert { relation: 1, new: tuple([Some("1"), None], false) };
        let statements = sql(false, vec![insert, relation(false)]);
        assert_eq!(statements.len(), 1);
    }

    #[test]
    fn changes_of_an_unknown_relation_are_malformed() {
        let delete = Change::Delete { relation: 2, old: tuple([Some("1"), None], true) };
        assert_eq!(ChangesAsSql::within("shardman_moving").take(delete), Err(Malformed));
    }
}
