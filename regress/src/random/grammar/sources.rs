//! Draws the items of FROM.

use super::layout::TABLES;
use super::marked::Part;
use super::scope::{Column, Draw, Field, KEY, Relation, Scope, columns_of, names_of};

/// Functions that return one integer column.
const FUNCTIONS: &[&str] =
    &["generate_series(1, ({i} % 4)::int)", "unnest(ARRAY[{i}, {i}])", "unnest($4)", "abs({i})"];

/// Samples that have all rows or none.
const SAMPLE: &str =
    " TABLESAMPLE {BERNOULLI|SYSTEM} ({100|100|100|0}){| REPEATABLE (1)| REPEATABLE ($2)}";

/// An item of FROM.
pub struct Source {
    pub sql: String,
    /// What expressions can name.
    pub columns: Vec<Column>,
    /// What `*` gives, with the names under which USING finds the columns.
    star: Vec<(String, Field)>,
    /// Expressions that tell all rows apart, if such are known.
    pub row_key: Option<String>,
}

impl Source {
    pub fn named(sql: String, alias: &str, fields: &[Field]) -> Source {
        let star = fields.iter().map(|field| (field.name.to_owned(), *field)).collect();
        Source { sql, columns: columns_of(alias, fields), star, row_key: None }
    }

    fn count(&self, name: &str) -> usize {
        self.star.iter().filter(|it| it.0 == name).count()
    }
}

impl Draw<'_> {
    /// An item of FROM. The scope's own columns are those that LATERAL makes visible.
    pub fn source(&mut self, scope: &Scope) -> Source {
        let mut source = if self.nests(3) {
            self.join(scope)
        } else if self.nests(4) {
            self.subquery(scope)
        } else if self.prng.one_in(20) {
            self.function(scope)
        } else {
            let relation = self.prng.pick(&scope.relations);
            self.relation(relation)
        };
        source.sql = self.mark(Part::Source, &source.sql);
        source
    }

    pub fn relation(&mut self, relation: &Relation) -> Source {
        let alias = self.alias();
        let only = if self.prng.one_in(30) { "ONLY " } else { "" };
        let sample = match TABLES.contains(&relation.name.as_str()) && self.prng.one_in(150) {
            true => self.expand(SAMPLE, KEY, &Scope::default()),
            false => String::new(),
        };
        let source = Source::named(
            format!("{only}{} AS {alias}{sample}", relation.name),
            &alias,
            &relation.fields,
        );
        Source { row_key: relation.is_table.then(|| format!("{alias}.id")), ..source }
    }

    fn subquery(&mut self, scope: &Scope) -> Source {
        let (alias, fields) = (self.alias(), self.fields());
        let (lateral, inner) = match !scope.own.is_empty() && self.prng.one_in(2) {
            true => ("LATERAL ", scope.nested()),
            false => ("", scope.over(&[])),
        };
        let sql = format!(
            "{lateral}({}) AS {alias} ({})",
            self.query(&fields, &inner),
            names_of(&fields)
        );
        Source::named(sql, &alias, &fields)
    }

    fn function(&mut self, scope: &Scope) -> Source {
        let (alias, mut fields) = (self.alias(), vec![KEY]);
        let mut form = (*self.prng.pick(FUNCTIONS)).to_owned();
        if self.prng.one_in(2) {
            fields.push(Field { name: "a", ..KEY });
            form = match self.prng.one_in(2) {
                true => format!("{form} WITH ORDINALITY"),
                false => format!("ROWS FROM ({form}, {})", self.prng.pick(FUNCTIONS)),
            };
        }
        let sql = format!("{} AS {alias} ({})", self.expand(&form, KEY, scope), names_of(&fields));
        Source::named(sql, &alias, &fields)
    }

    fn join(&mut self, scope: &Scope) -> Source {
        let kind = self.choose("INNER|INNER|INNER|LEFT|LEFT|LEFT|RIGHT|FULL|CROSS");
        let left = self.source(scope);
        let right = match kind.as_str() {
            "RIGHT" | "FULL" => self.source(scope),
            _ => self.source(&scope.over(&[&scope.own[..], &left.columns].concat())),
        };
        let mut joined = Source {
            sql: format!("{} {kind} JOIN {}", left.sql, right.sql),
            columns: [&left.columns[..], &right.columns].concat(),
            star: [&left.star[..], &right.star].concat(),
            row_key: left
                .row_key
                .as_ref()
                .zip(right.row_key.as_ref())
                .map(|(a, b)| format!("{a}, {b}")),
        };
        if kind != "CROSS"
            && !(self.prng.one_in(3) && self.merge_columns(&mut joined, &kind, [&left, &right]))
        {
            let condition =
                self.condition((&left.columns, &right.columns), &scope.over(&joined.columns));
            joined.sql += &format!(" ON {condition}");
        }
        joined.sql = format!("({})", joined.sql);
        if self.prng.one_in(8) { self.with_alias(joined) } else { joined }
    }

    /// Makes the join one with USING or NATURAL. Returns false if its sides have no such columns.
    fn merge_columns(
        &mut self,
        joined: &mut Source,
        kind: &str,
        [left, right]: [&Source; 2],
    ) -> bool {
        let mut common: Vec<_> =
            left.star.iter().filter(|it| right.count(&it.0) > 0).cloned().collect();
        let is_natural = self.prng.one_in(5);
        common.retain(|it| is_natural || it.1 == KEY || self.prng.one_in(8));
        if common.is_empty() || common.iter().any(|it| left.count(&it.0) + right.count(&it.0) > 2) {
            return false;
        }
        let fields: Vec<_> = common.iter().map(|it| it.1).collect();
        if is_natural {
            joined.sql = format!("{} NATURAL {kind} JOIN {}", left.sql, right.sql);
        } else {
            joined.sql += &format!(" USING ({})", names_of(&fields));
            if self.prng.one_in(2) {
                let alias = self.alias();
                joined.sql += &self.mark(Part::Optional, &format!(" AS {alias}"));
                joined.columns.extend(columns_of(&alias, &fields));
            }
        }
        joined.star.retain(|it| !common.contains(it));
        joined.star.splice(..0, common);
        true
    }

    /// Gives a join an alias, which hides its tables. Columns whose names occur twice get new ones.
    fn with_alias(&mut self, mut joined: Source) -> Source {
        let alias = self.alias();
        let mut names = Vec::new();
        for (name, _) in &mut joined.star {
            if names.contains(name) {
                *name = format!("{alias}_{}", names.len());
            }
            names.push(name.clone());
        }
        let column = |(name, field): &(String, Field)| Column {
            sql: format!("{alias}.{name}"),
            field: *field,
        };
        let columns = joined.star.iter().map(column).collect();
        let sql = format!("{} AS {alias} ({})", joined.sql, names.join(", "));
        Source { sql, columns, star: joined.star, row_key: None }
    }
}
