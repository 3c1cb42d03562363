//! Draws expressions from tables of forms. [`Draw::expand`] explains their placeholders.

use super::marked::Part;
use super::scope::{Column, Draw, FIELDS, Field, KEY, Kind, Scope};

/// The types of `$1`, `$2` and so on.
pub const PARAMETER_TYPES: [&str; 4] = ["int", "bigint", "text", "int[]"];

const ANY_KIND: &[&str] = &[
    "{coalesce|nullif|greatest|least}({r}, {r})",
    "CASE WHEN {b} THEN {r} ELSE {r} END",
    "CASE {x} WHEN {x} THEN {r} END",
    "(ARRAY[{r}, {r}])[{1|2|3}]",
];

fn operations(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Integer => &[
            "{i} {+|-} {i}",
            "{i} {%|/} {2|3}",
            "{abs|-|inlined|opaque|abs|-|inlined|opaque|volatile}({i})",
            "{i}::{int|bigint|int|bigint|whole}",
            "length({t})",
            "{b}::int",
            "{d} - {d}",
            "num_nulls({x}, {i})",
        ],
        Kind::Text => &[
            "{t} || {t}",
            "{lower|upper|trim}({t})",
            "{x}::{text|varchar|varchar(1)}",
            "concat({x}, {i})",
            "ROW({x}, {i})::text",
            "jsonb_build_object('v', {x}) ->> 'v'",
            "{t} COLLATE \"C\"",
        ],
        Kind::Boolean => &[
            "{x} {compare} {x}",
            "{x} {compare} {x}",
            "{b} {AND|OR|OR} {b}",
            "NOT {b}",
            "{x} IS {|NOT} NULL",
            "{b} IS {|NOT} {TRUE|FALSE|UNKNOWN}",
            "{x} IS {|NOT} DISTINCT FROM {x}",
            "{x} {|NOT} BETWEEN {|SYMMETRIC} {x} AND {x}",
            "{x} {|NOT} IN ({x}, {constant}, {constant})",
            "{x} {compare} {ANY|ALL} (ARRAY[{constant}, {x}])",
            "({x}, {i}) {compare} ({x}, {i})",
            "ROW({x}, {i}) IS {|NOT} NULL",
            "{t} {LIKE|NOT LIKE|ILIKE|SIMILAR TO} {'a%'|'%b'|'_'}",
            "{i} {compare} {n}",
        ],
        Kind::Numeric => &["{n} {+|-} {n}", "round({i} * {1.0|0.5}, 2)"],
        Kind::Date => &["{d} + ({i} % 3)::int", "date_trunc('week', {d})::date"],
    }
}

fn constants(kind: Kind) -> &'static str {
    match kind {
        Kind::Integer => {
            "{0|1|2|3|4|5|$1|$2|length(current_user)|(current_date - current_date)}::{int|int|int|bigint}"
        }
        Kind::Text => "{'a'|'b'|'A'|'ab'|''|$3|current_user}::text",
        Kind::Boolean => "{true|true|false}::bool",
        Kind::Numeric => "{0.00|1.00|2.50}::numeric",
        Kind::Date => "'2024-01-0{1|3|5|8}'::date",
    }
}

const SUB_SELECT_TESTS: &[&str] = &[
    "{|NOT} EXISTS ({query})",
    "{|NOT} EXISTS ({query})",
    "{x} {||NOT} IN ({query})",
    "{x} {compare} {ANY|ALL} ({query})",
    "({x}, {i}) {IN|NOT IN|< ANY} ({pairs})",
    "{x} = ANY (ARRAY({query}))",
];

/// Aggregates that can be window functions, too, if `{distinct}` is left out.
fn aggregates(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Integer => &[
            "count(*){suffix}",
            "count({distinct}{x}){suffix}",
            "sum({distinct}{i}){suffix}::bigint",
            "{min|max|bit_or}({i}){suffix}",
            "regr_count({i}, {i}){suffix}",
        ],
        Kind::Text | Kind::Date => &["{min|max}({r}){suffix}"],
        Kind::Boolean => &["{bool_and|bool_or|every}({b}){suffix}", "count(*){suffix} > {0|1|2}"],
        Kind::Numeric => &[
            "{sum|min|max}({distinct}{n}){suffix}",
            "round({avg|var_pop|stddev}({distinct}{n}){suffix}, 2)",
            "round({avg|variance}({i}){suffix}, 2)",
        ],
    }
}

fn ordered_aggregates(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Text => &[
            "string_agg({distinct}{t}, ',' ORDER BY {first}{direction}){suffix}",
            "{array_agg|jsonb_agg}({x} ORDER BY {i}{direction}, {first}){suffix}::text",
        ],
        Kind::Integer => &["{rank|dense_rank}(2) WITHIN GROUP (ORDER BY {i}{direction}){suffix}"],
        _ => &[
            "percentile_disc(0.5) WITHIN GROUP (ORDER BY {r}{direction}){suffix}",
            "(array_agg({r} ORDER BY {first}{direction}){suffix})[1]",
        ],
    }
}

/// Windows whose frames do not depend on the order of peers.
const WINDOWS: &[&str] = &[
    "()",
    "(PARTITION BY {x})",
    "(ORDER BY {x}{direction})",
    "(PARTITION BY {x} ORDER BY {i}{direction})",
    "(PARTITION BY {x} ORDER BY {i} {RANGE|GROUPS} BETWEEN {1|UNBOUNDED} PRECEDING AND 1 FOLLOWING \
     {|EXCLUDE GROUP|EXCLUDE TIES|EXCLUDE CURRENT ROW})",
];

/// Conditions by which partitions can be chosen.
const KEY_TESTS: &[&str] = &[
    "{key} = {1|1|2|3|$1|$2|'2'|2.0|1 + 1}",
    "{1|2|$1} = {key}",
    "{key} IN ({1|$1}, {1|2|$2}, {3|4|NULL})",
    "{key} = ANY ($4)",
    "{x} = {constant}",
];

impl Draw<'_> {
    /// Replaces the placeholders of a form:
    ///
    /// - `{one|other}`: one of these texts;
    /// - `{i}`, `{t}`, `{b}`, `{n}`, `{d}`: an expression of that [`Kind`];
    /// - `{r}`: an expression like `result`; `{key}`: one that is mostly the distribution column;
    /// - `{x}`, `{constant}`, `{query}`: an expression, a constant or a query, of one kind for the whole form;
    /// - `{pairs}`: such a query with an integer as its second column;
    /// - `{first}`: the form's first expression again;
    /// - `{compare}`, `{direction}`: a comparison operator, and what may follow a sort key.
    pub fn expand(&mut self, form: &str, result: Field, scope: &Scope) -> String {
        let (common, mut first) = (self.field(), None);
        let mut text = String::new();
        for piece in form.split('{') {
            let Some((placeholder, rest)) = piece.split_once('}') else {
                text += piece;
                continue;
            };
            let operand = match placeholder {
                "r" => Some(result),
                "x" => Some(common),
                "key" => Some(KEY),
                _ => placeholder.parse().ok().and_then(Kind::of).map(|kind| self.field_of(kind)),
            };
            text += &match (operand, placeholder) {
                (Some(field), _) => {
                    let expression = self.expression(field, scope);
                    first.get_or_insert_with(|| expression.clone());
                    expression
                }
                (_, "first") => first.clone().expect("the form has an expression before {first}"),
                (_, "constant") => self.constant(common.kind),
                (_, "query") => self.query(&[common], &scope.nested()),
                (_, "pairs") => self.query(&[common, Field { name: "v", ..KEY }], &scope.nested()),
                (_, "compare") => self.choose("=|=|<>|<|<=|>|>="),
                (_, "direction") => self.direction(),
                (_, choices) => self.choose(choices),
            };
            text += rest;
        }
        text
    }

    /// One of the texts that `|` separates.
    pub fn choose(&mut self, choices: &str) -> String {
        (*self.prng.pick(&choices.split('|').collect::<Vec<_>>())).to_owned()
    }

    pub fn direction(&mut self) -> String {
        self.choose("||| DESC| NULLS FIRST| DESC NULLS LAST| USING >")
    }

    /// Sometimes the expanded form, as a part that shrinking may leave out.
    pub fn optional(&mut self, form: &str, scope: &Scope) -> String {
        if !self.sometimes() {
            return String::new();
        }
        let text = self.expand(form, KEY, scope);
        self.mark(Part::Optional, &text)
    }

    /// An expression of the field's kind, most often a column of its name.
    pub fn expression(&mut self, field: Field, scope: &Scope) -> String {
        let is_grouped = scope.own.iter().any(|it| it.field == field);
        let text = match &scope.aggregated {
            _ if scope.allows_windows && self.prng.one_in(3) => self.window_call(field, scope),
            Some(rows) if self.prng.one_in(4) == is_grouped => {
                self.aggregate(field, scope.over(rows))
            }
            _ if field.kind == Kind::Boolean && self.nests(4) => {
                self.one_of(SUB_SELECT_TESTS, field, scope)
            }
            _ if self.nests(20) => self.single_row(&[field], &scope.nested()),
            _ if self.sometimes() => self.operation(field, scope),
            _ => {
                let is_outer = !scope.outer.is_empty() && self.prng.one_in(6);
                let column =
                    self.column_like(if is_outer { &scope.outer } else { &scope.own }, field);
                let column = column.filter(|_| !self.prng.one_in(8));
                let text = column.unwrap_or_else(|| self.constant(field.kind));
                return self.mark(Part::Expression(field.kind), &text);
            }
        };
        self.mark(Part::Expression(field.kind), &format!("({text})"))
    }

    /// A condition for WHERE or ON. It mostly equates a column of `left` with one of `right`, if both have some.
    pub fn condition(&mut self, (left, right): (&[Column], &[Column]), scope: &Scope) -> String {
        let boolean = self.field_of(Kind::Boolean);
        let mut terms = Vec::new();
        let field = if self.prng.one_in(4) { self.field() } else { KEY };
        if let Some((left, right)) =
            self.column_like(left, field).zip(self.column_like(right, field))
            && !self.prng.one_in(6)
        {
            terms.push(format!("{left} = {right}"));
        }
        while terms.is_empty() || self.prng.one_in(4) {
            terms.push(match self.prng.one_in(3) {
                true => self.one_of(KEY_TESTS, boolean, scope),
                false => self.operation(boolean, scope),
            });
        }
        let part = Part::Expression(Kind::Boolean);
        let terms: Vec<_> =
            terms.iter().map(|term| self.mark(part, &format!("({term})"))).collect();
        self.mark(part, &format!("({})", terms.join(" AND ")))
    }

    fn field_of(&mut self, kind: Kind) -> Field {
        *self.prng.pick(&FIELDS.into_iter().filter(|it| it.kind == kind).collect::<Vec<_>>())
    }

    fn constant(&mut self, kind: Kind) -> String {
        match self.prng.one_in(15) {
            true => format!("NULL::{}", kind.type_name()),
            false => self.expand(constants(kind), KEY, &Scope::default()),
        }
    }

    fn one_of(&mut self, forms: &[&str], result: Field, scope: &Scope) -> String {
        let form = *self.prng.pick(forms);
        self.expand(form, result, scope)
    }

    fn operation(&mut self, field: Field, scope: &Scope) -> String {
        if field.kind == Kind::Text
            && scope.aggregated.is_none()
            && self.prng.one_in(5)
            && let Some((alias, _)) =
                self.column_like(&scope.own, KEY).as_ref().and_then(|it| it.split_once('.'))
        {
            return format!("{}({alias}.*)::text", self.choose("|to_jsonb|ROW"));
        }
        let forms = match field.kind {
            Kind::Boolean if self.nests(2) => SUB_SELECT_TESTS,
            _ if self.prng.one_in(5) => ANY_KIND,
            kind => operations(kind),
        };
        // Operands get simpler with depth, so that an expression ends.
        self.rarity += 1;
        let text = self.one_of(forms, field, scope);
        self.rarity -= 1;
        text
    }

    fn aggregate(&mut self, field: Field, mut rows: Scope) -> String {
        // An aggregate of outer columns alone belongs to the outer query, where it is seldom allowed.
        if !self.prng.one_in(5) {
            rows.outer.clear();
        }
        let forms =
            if self.sometimes() { ordered_aggregates(field.kind) } else { aggregates(field.kind) };
        let filter = self.optional(" FILTER (WHERE {b})", &rows);
        let form = self.prng.pick(forms).replace("{distinct}", "{|||DISTINCT }");
        self.expand(&form.replace("{suffix}", &filter), field, &rows)
    }

    fn window_call(&mut self, field: Field, scope: &Scope) -> String {
        let rows = Scope { allows_windows: false, ..scope.clone() };
        if let Some(key) = rows.row_key.as_ref().filter(|_| self.prng.one_in(2)) {
            let call = match field.kind == Kind::Integer && self.prng.one_in(2) {
                true => "{row_number()|ntile(3)}",
                false => "{lag|lead|first_value|last_value}({r})",
            };
            let partition = self.choose("|PARTITION BY {x} ");
            let form = format!(
                "{call} OVER ({partition}ORDER BY {key}{{direction}}{{| ROWS 1 PRECEDING}})"
            );
            return self.expand(&form, field, &rows);
        }
        let over = format!(" OVER {}", self.one_of(WINDOWS, field, &rows));
        let form = match field.kind == Kind::Integer && self.prng.one_in(3) {
            true => "{rank|dense_rank}(){suffix}",
            false => self.prng.pick(aggregates(field.kind)),
        };
        self.expand(&form.replace("{distinct}", "").replace("{suffix}", &over), field, &rows)
    }
}
