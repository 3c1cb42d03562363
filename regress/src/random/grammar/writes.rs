//! Draws INSERT, UPDATE, DELETE and MERGE.

use super::marked::Part;
use super::scope::{Column, Draw, FIELDS, Field, ID, KEY, Relation, Scope, columns_of, names_of};
use super::sources::Source;

impl Draw<'_> {
    /// A statement that writes `table`.
    pub fn write(&mut self, table: &str, scope: &Scope) -> String {
        let mut scope = scope.clone();
        let is_in_with = self.nests(8);
        let with = if is_in_with { String::new() } else { self.with_clause(&mut scope) };
        let alias = self.alias();
        let target = Source::named(format!("{table} AS {alias}"), &alias, &FIELDS);
        let mut rows = scope.over(&target.columns);
        let statement = match self.prng.below(if is_in_with { 5 } else { 6 }) {
            0 | 1 => self.insert(&target, &rows),
            2 | 3 => {
                let rest = self.joined_rows("FROM", &mut rows);
                format!("UPDATE {} SET {}{rest}", target.sql, self.assignments(&rows))
            }
            4 => format!("DELETE FROM {}{}", target.sql, self.joined_rows("USING", &mut rows)),
            _ => return with + &self.merge(&target, &rows),
        };
        let fields = self.fields();
        let returning = format!(" RETURNING {}", self.outputs(&fields, &rows));
        if is_in_with {
            let with = format!("WITH written ({}) AS ({statement}{returning}) ", names_of(&fields));
            let written = Relation { name: "written".to_owned(), fields, is_table: false };
            scope.relations.extend(vec![written; scope.relations.len()]);
            let fields = self.fields();
            return self.mark(Part::Optional, &with) + &self.query(&fields, &scope);
        }
        match self.prng.one_in(2) {
            true => with + &statement + &self.mark(Part::Optional, &returning),
            false => with + &statement,
        }
    }

    fn insert(&mut self, target: &Source, rows: &Scope) -> String {
        let outside = rows.over(&[]);
        let fields = self.assigned_fields();
        let has_conflicts = self.prng.one_in(2);
        let offset = if has_conflicts { self.prng.below(8) } else { 100 };
        let new_rows = if self.prng.one_in(3) {
            let ids = offset..=offset + self.prng.below(3);
            let values = ids.map(|id| format!("({id}, {})", self.outputs(&fields, &outside)));
            format!("VALUES {}", values.collect::<Vec<_>>().join(", "))
        } else {
            let source = self.unique_source(&outside);
            let (id, read) = (&source.columns[0].sql, rows.over(&source.columns));
            let (outputs, filter) =
                (self.outputs(&fields, &read), self.where_clause((&[], &[]), &read));
            format!("SELECT {id} + {offset}, {outputs} FROM {}{filter}", source.sql)
        };
        let both = rows.over(&[rows.own.clone(), columns_of("excluded", &FIELDS)].concat());
        let action = match self.prng.below(3) {
            _ if !has_conflicts => String::new(),
            0 => " ON CONFLICT DO NOTHING".to_owned(),
            _ => format!(
                " ON CONFLICT ({}) DO UPDATE SET {}{}",
                self.choose("id|id, k"),
                self.assignments(&both),
                self.optional(" WHERE {b}", &both)
            ),
        };
        let action = self.mark(Part::Optional, &action);
        format!("INSERT INTO {} (id, {}) {new_rows}{action}", target.sql, names_of(&fields))
    }

    /// The other tables and the WHERE of an UPDATE or DELETE. Their columns are added to `rows` if no row of the target
    /// has two partners.
    fn joined_rows(&mut self, keyword: &str, rows: &mut Scope) -> String {
        if !self.nests(2) {
            return self.where_clause((&[], &[]), rows);
        }
        if self.prng.one_in(2) {
            let source = self.unique_source(&rows.over(&[]));
            let condition = self.unique_match(&source, rows);
            rows.own.extend(source.columns);
            return format!(" {keyword} {} WHERE {condition}", source.sql);
        }
        let source = self.source(&rows.over(&[]));
        let both = rows.over(&[&rows.own[..], &source.columns].concat());
        let from = self.mark(Part::Optional, &format!(" {keyword} {}", source.sql));
        from + &self.where_clause((&rows.own, &source.columns), &both)
    }

    fn merge(&mut self, target: &Source, rows: &Scope) -> String {
        let source = self.unique_source(&rows.over(&[]));
        let mut text = format!(
            "MERGE INTO {} USING {} ON {}",
            target.sql,
            source.sql,
            self.unique_match(&source, rows)
        );
        let (both, unmatched) =
            (rows.over(&[&rows.own[..], &source.columns].concat()), rows.over(&source.columns));
        for remaining in (0..=self.prng.below(3)).rev() {
            let (when, scope, action) = match self.prng.below(6) {
                // PostgreSQL mixes up the sub-selects of two actions with SET (…) = (SELECT …).
                0 | 1 if !text.contains("UPDATE SET (") => {
                    ("MATCHED", &both, format!("UPDATE SET {}", self.assignments(&both)))
                }
                0..=2 => ("MATCHED", &both, self.choose("DELETE|DELETE|DO NOTHING")),
                _ => {
                    let fields = self.assigned_fields();
                    let (id, outputs) = (&source.columns[0].sql, self.outputs(&fields, &unmatched));
                    (
                        "NOT MATCHED",
                        &unmatched,
                        format!(
                            "INSERT (id, {}) VALUES ({id} + 100, {outputs})",
                            names_of(&fields)
                        ),
                    )
                }
            };
            // A clause without a condition would make the later ones unreachable.
            let condition = self.expand(if remaining > 0 { " AND {b}" } else { "" }, KEY, scope);
            text += &self.mark(Part::Optional, &format!(" WHEN {when}{condition} THEN {action}"));
        }
        text
    }

    /// An item of FROM whose first column is an integer that no two rows share.
    fn unique_source(&mut self, scope: &Scope) -> Source {
        if !self.nests(2) {
            let tables: Vec<_> = scope.relations.iter().filter(|it| it.is_table).collect();
            let table = *self.prng.pick(&tables);
            return self.relation(table);
        }
        let (alias, fields) = (self.alias(), self.assigned_fields());
        let (names, query) = (names_of(&fields), self.query(&fields, scope));
        let rest = format!("AS id, * FROM ({query}) AS q ({names})");
        let sql = match self.prng.one_in(2) {
            true => format!("(SELECT row_number() OVER (ORDER BY {names}) {rest}) AS {alias}"),
            false => format!(
                "(SELECT DISTINCT ON (k) k {rest} WHERE k >= 0 ORDER BY {names}) AS {alias}"
            ),
        };
        Source::named(sql, &alias, &[&[ID], &fields[..]].concat())
    }

    /// A condition that gives each row of the target at most one of a [`Self::unique_source`].
    fn unique_match(&mut self, source: &Source, rows: &Scope) -> String {
        let Column { sql: own, .. } = &rows.own[self.prng.below(2)];
        let both = rows.over(&[&rows.own[..], &source.columns].concat());
        format!(
            "{own} = {} AND {}",
            source.columns[0].sql,
            self.condition((&rows.own, &source.columns), &both)
        )
    }

    /// The distribution column and some others, but not the id.
    fn assigned_fields(&mut self) -> Vec<Field> {
        FIELDS.into_iter().filter(|it| *it == KEY || *it != ID && self.prng.one_in(3)).collect()
    }

    fn assignments(&mut self, rows: &Scope) -> String {
        let mut fields = self.assigned_fields();
        if fields.len() > 1 && !self.prng.one_in(6) {
            fields.remove(0);
        }
        if self.nests(6) {
            return format!(
                "({}) = ({})",
                names_of(&fields),
                self.single_row(&fields, &rows.nested())
            );
        }
        let mut text = String::new();
        for field in fields {
            let value = if self.prng.one_in(15) {
                "DEFAULT".to_owned()
            } else {
                self.expression(field, rows)
            };
            text += &match text.is_empty() {
                true => format!("{} = {value}", field.name),
                false => self.mark(Part::Optional, &format!(", {} = {value}", field.name)),
            };
        }
        text
    }
}
