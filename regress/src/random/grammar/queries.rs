//! Draws queries with given result columns.

use super::marked::Part;
use super::scope::{Column, Draw, Field, KEY, Kind, Relation, Scope, names_of};

/// Ends an ORDER BY that leaves no two different rows tied. A statement that ends with it promises an order.
pub const TOTAL_ORDER: &str = " /* ordered */";

const LIMITS: &str =
    "| LIMIT 1| LIMIT 3| LIMIT $1| LIMIT 0| OFFSET 2| LIMIT 4 OFFSET $2| LIMIT NULL OFFSET 1";

impl Draw<'_> {
    /// Any query. `scope` has no columns of its own yet.
    pub fn query(&mut self, fields: &[Field], scope: &Scope) -> String {
        let mut scope = scope.clone();
        let with = self.with_clause(&mut scope);
        let body = if self.nests(10) {
            let operator =
                self.choose("UNION ALL|UNION ALL|UNION|INTERSECT|INTERSECT ALL|EXCEPT|EXCEPT ALL");
            let (left, right) = (self.query(fields, &scope), self.query(fields, &scope));
            format!("({left}) {operator} ({right}){}", self.order_and_limit("", fields))
        } else if self.prng.one_in(25) {
            format!("VALUES ({}), ({})", self.outputs(fields, &scope), self.outputs(fields, &scope))
        } else {
            self.select(fields, &scope)
        };
        self.mark(Part::Query, &format!("{with}{body}"))
    }

    /// A query with at most one row.
    pub fn single_row(&mut self, fields: &[Field], scope: &Scope) -> String {
        let (from, rows) = self.filtered_sources(scope);
        if self.prng.one_in(3) {
            let (outputs, order) = (self.outputs(fields, &rows), self.total_order(fields));
            return format!("SELECT {outputs}{from} ORDER BY {order} LIMIT 1");
        }
        let outputs = self.outputs(fields, &Scope { aggregated: Some(rows.own), ..scope.clone() });
        let is_aggregated = !outputs.contains("SELECT")
            && ["count(", "sum(", "min(", "max("].iter().any(|it| outputs.contains(it));
        format!("SELECT {outputs}{from}{}", if is_aggregated { "" } else { " GROUP BY ()" })
    }

    /// Sometimes a WITH clause, whose query is added to `scope`.
    pub fn with_clause(&mut self, scope: &mut Scope) -> String {
        if !self.nests(10) {
            return String::new();
        }
        let mut relation = Relation { name: self.alias(), fields: self.fields(), is_table: false };
        let is_recursive = self.prng.one_in(5);
        let query = if is_recursive {
            relation.fields = vec![KEY];
            let (first, before) = (self.query(&[KEY], scope), self.relation(&relation));
            let other = self.source(scope);
            let rows = scope.over(&[&before.columns[..], &other.columns].concat());
            // UNION and the remainder make the recursion end.
            format!(
                "SELECT k::int FROM ({first}) AS first (k) UNION SELECT ({} % 7)::int FROM {} JOIN {} ON {}",
                self.expand("{i}", KEY, &rows),
                before.sql,
                other.sql,
                self.condition((&before.columns, &other.columns), &rows)
            )
        } else {
            self.query(&relation.fields, scope)
        };
        let text = format!(
            "WITH {}{} ({}) AS {}({query}) ",
            if is_recursive { "RECURSIVE " } else { "" },
            relation.name,
            names_of(&relation.fields),
            self.choose("||MATERIALIZED |NOT MATERIALIZED ")
        );
        // The query is read as often as all other relations together.
        scope.relations.extend(vec![relation; scope.relations.len()]);
        self.mark(Part::Optional, &text)
    }

    /// One expression for each field.
    pub fn outputs(&mut self, fields: &[Field], scope: &Scope) -> String {
        fields.iter().map(|field| self.expression(*field, scope)).collect::<Vec<_>>().join(", ")
    }

    /// A WHERE clause that mostly equates columns of the two sides.
    pub fn where_clause(&mut self, sides: (&[Column], &[Column]), scope: &Scope) -> String {
        if self.prng.one_in(if sides.1.is_empty() { 3 } else { 8 }) {
            return String::new();
        }
        let text = format!(" WHERE {}", self.condition(sides, scope));
        self.mark(Part::Optional, &text)
    }

    /// FROM and WHERE, and the scope of their rows.
    fn filtered_sources(&mut self, scope: &Scope) -> (String, Scope) {
        let first = self.source(scope);
        let mut rows = scope.over(&first.columns);
        let (more, partner) = if self.nests(10) {
            let second = self.source(&rows);
            rows.own.extend_from_slice(&second.columns);
            (self.mark(Part::Optional, &format!(", {}", second.sql)), second.columns)
        } else {
            rows.row_key = first.row_key;
            (String::new(), scope.outer.clone())
        };
        let filter = self.where_clause((&first.columns, &partner), &rows);
        (format!(" FROM {}{more}{filter}", first.sql), rows)
    }

    fn select(&mut self, fields: &[Field], scope: &Scope) -> String {
        let (mut clauses, mut rows) = self.filtered_sources(scope);
        if self.prng.one_in(3) {
            // Before 18, PostgreSQL itself does not sort by a key of grouping sets that it knows to be constant.
            let may_be_constant =
                rows.row_key.is_none() || ["WHERE", "JOIN"].iter().any(|it| clauses.contains(it));
            let has_sets = self.sometimes();
            clauses += &self.group(fields, &mut rows, has_sets);
            if has_sets && may_be_constant {
                return format!("SELECT {}{clauses}", self.outputs(fields, &rows));
            }
        }
        rows.allows_windows = self.sometimes();
        let outputs = match fields {
            [first, others @ ..] if self.prng.one_in(30) => {
                let set = self.expand("unnest(ARRAY[{r}, {r}])", *first, &rows);
                let comma = if others.is_empty() { "" } else { ", " };
                format!("{set}{comma}{}", self.outputs(others, &rows))
            }
            _ => self.outputs(fields, &rows),
        };
        match self.prng.below(14) {
            0 | 1 => {
                let distinct = self.mark(Part::Optional, "DISTINCT ");
                format!("SELECT {distinct}{outputs}{clauses}{}", self.order_and_limit("", fields))
            }
            2 => {
                let key = self.expand("{x}", KEY, &rows);
                let (order, limit) = (self.total_order(fields), self.limit());
                let distinct = self.mark(Part::Optional, &format!("DISTINCT ON ({key}) "));
                format!(
                    "SELECT {distinct}{outputs}{clauses} ORDER BY {key}, {order}{limit}{TOTAL_ORDER}"
                )
            }
            3 if self.may_lock
                && rows.row_key.is_some()
                && rows.aggregated.is_none()
                && !rows.allows_windows =>
            {
                let lock = self.expand(
                    " FOR {UPDATE|NO KEY UPDATE|SHARE|KEY SHARE}{|| NOWAIT| SKIP LOCKED}",
                    KEY,
                    &rows,
                );
                let order = self.order_and_limit("", fields);
                format!("SELECT {outputs}{clauses}{order}{}", self.mark(Part::Optional, &lock))
            }
            _ => {
                let leading = self.optional("{x}{direction}, ", &rows);
                format!("SELECT {outputs}{clauses}{}", self.order_and_limit(&leading, fields))
            }
        }
    }

    /// GROUP BY and HAVING. `rows` becomes the scope of the groups.
    fn group(&mut self, outputs: &[Field], rows: &mut Scope, has_sets: bool) -> String {
        let mut keys = Vec::new();
        for _ in 0..*self.prng.pick(&[0, 1, 1, 1, 2, 2]) {
            let field = if self.prng.one_in(2) { *self.prng.pick(outputs) } else { self.field() };
            let key = if has_sets {
                self.column_like(&rows.own, field)
            } else {
                Some(self.expression(field, rows))
            };
            keys.extend(key.map(|sql| Column { sql, field }));
        }
        let list = keys.iter().map(|key| key.sql.as_str()).collect::<Vec<_>>().join(", ");
        let text = match (keys.first(), keys.last()) {
            (Some(Column { sql: first, .. }), Some(Column { sql: last, .. })) if has_sets => {
                let sets = match self.prng.below(4) {
                    0 => format!("ROLLUP ({list})"),
                    1 => format!("CUBE ({list})"),
                    2 => format!("{first}, ROLLUP ({last})"),
                    _ => format!("GROUPING SETS (({first}), ({last}){})", self.choose("|, ()")),
                };
                keys.push(Column {
                    sql: format!("GROUPING({list})"),
                    field: Field { name: "a", kind: Kind::Integer },
                });
                format!(" GROUP BY {}{sets}", self.choose("|||DISTINCT "))
            }
            (Some(_), _) => format!(" GROUP BY {list}"),
            (None, _) => self.choose("||| GROUP BY ()"),
        };
        *rows = Scope { aggregated: Some(rows.own.clone()), ..rows.over(&keys) };
        self.mark(Part::Optional, &text) + &self.optional(" HAVING {x} {compare} {x}", rows)
    }

    /// Sometimes ORDER BY, which begins with `leading`, and a limit.
    fn order_and_limit(&mut self, leading: &str, fields: &[Field]) -> String {
        let text = match self.prng.below(16) {
            0..4 => format!(
                " ORDER BY {leading}{}{}{TOTAL_ORDER}",
                self.total_order(fields),
                self.limit()
            ),
            4 => format!(" ORDER BY {leading}1{} FETCH FIRST 2 ROWS WITH TIES", self.direction()),
            5 => self.choose(" OFFSET 0| ORDER BY 1| LIMIT ALL"),
            _ => return String::new(),
        };
        self.mark(Part::Optional, &text)
    }

    fn limit(&mut self) -> String {
        let limit = self.choose(LIMITS);
        self.mark(Part::Optional, &limit)
    }

    /// The positions of all fields, as sort keys.
    fn total_order(&mut self, fields: &[Field]) -> String {
        let mut keys: Vec<_> =
            (1..=fields.len()).map(|at| format!("{at}{}", self.direction())).collect();
        keys.rotate_left(self.prng.below(fields.len()));
        keys.join(", ")
    }
}
