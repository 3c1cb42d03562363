//! What a statement that is being drawn may name.

use super::marked::Part;
use crate::random::Prng;

/// Types whose values can be compared with each other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Integer,
    Text,
    Boolean,
    /// Always with two decimal places, so that equal values are printed alike.
    Numeric,
    Date,
}

impl Kind {
    /// The letter for an expression of this kind, in marks and in forms.
    pub fn letter(self) -> char {
        match self {
            Kind::Integer => 'i',
            Kind::Text => 't',
            Kind::Boolean => 'b',
            Kind::Numeric => 'n',
            Kind::Date => 'd',
        }
    }

    pub fn of(letter: char) -> Option<Kind> {
        FIELDS.iter().map(|field| field.kind).find(|kind| kind.letter() == letter)
    }

    pub fn type_name(self) -> &'static str {
        self.simplest().split_once("::").map_or("", |(_, name)| name)
    }

    /// A constant that ORDER BY does not take for a column's position.
    pub fn simplest(self) -> &'static str {
        match self {
            Kind::Integer => "1::int",
            Kind::Text => "'a'::text",
            Kind::Boolean => "true::bool",
            Kind::Numeric => "1.00::numeric",
            Kind::Date => "'2024-01-01'::date",
        }
    }
}

/// A column of a table or of a query's result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Field {
    pub name: &'static str,
    pub kind: Kind,
}

/// Tells the rows of a table apart.
pub const ID: Field = Field { name: "id", kind: Kind::Integer };
/// The distribution column of most tables.
pub const KEY: Field = Field { name: "k", kind: Kind::Integer };
/// The columns of every table and view.
pub const FIELDS: [Field; 7] = [
    ID,
    KEY,
    Field { name: "a", kind: Kind::Integer },
    Field { name: "s", kind: Kind::Text },
    Field { name: "n", kind: Kind::Numeric },
    Field { name: "d", kind: Kind::Date },
    Field { name: "f", kind: Kind::Boolean },
];

/// A column, or an expression by which a query is grouped.
#[derive(Clone)]
pub struct Column {
    pub sql: String,
    pub field: Field,
}

pub fn columns_of(alias: &str, fields: &[Field]) -> Vec<Column> {
    fields.iter().map(|&field| Column { sql: format!("{alias}.{}", field.name), field }).collect()
}

pub fn names_of(fields: &[Field]) -> String {
    fields.iter().map(|field| field.name).collect::<Vec<_>>().join(", ")
}

/// A table, a view or a WITH query.
#[derive(Clone)]
pub struct Relation {
    pub name: String,
    pub fields: Vec<Field>,
    /// Whether it can be written, and has no two rows with the same [`ID`].
    pub is_table: bool,
}

/// What an expression may use.
#[derive(Clone, Default)]
pub struct Scope {
    pub relations: Vec<Relation>,
    /// The columns of the expression's own query.
    pub own: Vec<Column>,
    /// The columns of all queries further out.
    pub outer: Vec<Column>,
    /// The columns that aggregates may read; `None` where no aggregate is allowed.
    pub aggregated: Option<Vec<Column>>,
    pub allows_windows: bool,
    /// Expressions that tell all rows apart, if such are known.
    pub row_key: Option<String>,
}

impl Scope {
    /// The scope of a WHERE clause of the same query, over these columns.
    pub fn over(&self, own: &[Column]) -> Scope {
        let (relations, outer) = (self.relations.clone(), self.outer.clone());
        Scope { relations, own: own.to_vec(), outer, ..Scope::default() }
    }

    /// The scope in which a sub-select begins.
    pub fn nested(&self) -> Scope {
        let mut inner = self.over(&[]);
        // PostgreSQL does not recognise a grouping expression within a sub-select, only a column.
        inner.outer.extend(self.own.iter().filter(|it| !it.sql.contains('(')).cloned());
        inner
    }
}

/// Draws one statement.
pub struct Draw<'a> {
    pub prng: &'a mut Prng,
    /// How many more joins and subqueries the statement may have.
    budget: usize,
    /// A clause or operand is more than its simplest form in about one of so many cases.
    pub rarity: usize,
    /// Whether queries may lock rows. They then skip those that their statement has written so far.
    pub may_lock: bool,
    last_number: usize,
}

impl<'a> Draw<'a> {
    pub fn new(prng: &'a mut Prng, budget: usize) -> Self {
        Draw { rarity: 3 + prng.below(6), prng, budget, may_lock: false, last_number: 0 }
    }

    /// Whether to nest further: in one of `n` cases, while the budget lasts.
    pub fn nests(&mut self, n: usize) -> bool {
        let nests = self.budget > 0 && self.prng.one_in(n);
        self.budget -= usize::from(nests);
        nests
    }

    pub fn sometimes(&mut self) -> bool {
        self.prng.one_in(self.rarity)
    }

    pub fn alias(&mut self) -> String {
        self.last_number += 1;
        format!("r{}", self.last_number)
    }

    pub fn mark(&mut self, part: Part, text: &str) -> String {
        self.last_number += 1;
        part.mark(self.last_number, text)
    }

    pub fn field(&mut self) -> Field {
        if self.prng.one_in(3) { KEY } else { *self.prng.pick(&FIELDS) }
    }

    /// The columns of a result: at least one, and no name twice.
    pub fn fields(&mut self) -> Vec<Field> {
        let first = if self.prng.one_in(4) { self.field() } else { KEY };
        let others = FIELDS.into_iter().filter(|it| *it != first && self.prng.one_in(3));
        [first].into_iter().chain(others).collect()
    }

    /// One of `columns` of the field's kind, mostly one with its name.
    pub fn column_like(&mut self, columns: &[Column], field: Field) -> Option<String> {
        let is_exact = !self.prng.one_in(6) && columns.iter().any(|it| it.field == field);
        let fits = |it: &&Column| it.field.kind == field.kind && (!is_exact || it.field == field);
        let fitting: Vec<_> = columns.iter().filter(fits).collect();
        (!fitting.is_empty()).then(|| self.prng.pick(&fitting).sql.clone())
    }
}
