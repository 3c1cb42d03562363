//! A foreign key as the catalogues have it, and how its columns are compared.

use std::cell::RefCell;
use std::rc::Rc;

use cluster::identifier;
use pg::Report;
use pg::rows::parse_all;
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use super::cache::{Cache, get_or_load};
use crate::catalog::queries;

/// pg_catalog.pg_constraint, the same in every database.
pub const PG_CONSTRAINT: Oid = Oid::from_u32(2606);

/// One of the two tables of a foreign key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The table that has the foreign key.
    Referencing,
    /// The table that the foreign key references.
    Referenced,
}

/// What becomes of referencing rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Action {
    /// NO ACTION: an error, whose check can be deferred.
    #[serde(rename = "a")]
    Nothing,
    /// RESTRICT: an error.
    #[serde(rename = "r")]
    Restrict,
    /// CASCADE: the rows are deleted or updated with the referenced row.
    #[serde(rename = "c")]
    Cascade,
    /// SET NULL.
    #[serde(rename = "n")]
    SetNull,
    /// SET DEFAULT.
    #[serde(rename = "d")]
    SetDefault,
}

impl Action {
    /// Whether the action changes or deletes the referencing rows, instead of raising an error.
    pub fn changes_rows(self) -> bool {
        !matches!(self, Action::Nothing | Action::Restrict)
    }
}

/// A foreign key that our triggers enforce.
#[derive(Debug, Deserialize)]
pub struct ForeignKey {
    /// The constraint's OID. It identifies the key, which may be read again in the middle of a statement.
    #[serde(skip)]
    pub constraint: Oid,
    /// The constraint's name.
    pub name: String,
    referencing: u32,
    referenced: u32,
    /// The ON UPDATE action.
    pub on_update: Action,
    /// The ON DELETE action.
    pub on_delete: Action,
    /// MATCH FULL.
    pub is_full: bool,
    /// The pairs of columns, in the constraint's order.
    pub columns: Vec<Pair>,
}

/// A column and the one that it references.
#[derive(Debug, Deserialize)]
pub struct Pair {
    referencing: Column,
    referenced: Column,
    /// The operator that compares the referenced column with the other, as SQL.
    equals: String,
    #[serde(skip)]
    comparison: Comparison,
}

/// What it takes to have two columns compared as the constraint says, whatever their names would resolve to.
#[derive(Debug, Default, Deserialize)]
struct Comparison {
    /// The types that the operator takes, as SQL: for the referenced value, and for the referencing one. None
    /// stands for a polymorphic type.
    operands: [Option<String>; 2],
    /// The same operator for swapped operands, as SQL.
    commutator: Option<String>,
    /// The collation of the referenced column as SQL, if the referencing column has another.
    collation: Option<String>,
    /// Whether that collation treats strings as equal that differ in their bytes.
    is_nondeterministic: bool,
    /// See [`Pair::also_set_by`].
    also_set_by: Option<String>,
}

/// A column of a foreign key.
#[derive(Debug, Deserialize)]
pub struct Column {
    /// The column's name.
    pub name: String,
    /// The attribute number in the parent table; that in a partition may differ.
    pub number: i16,
    /// The schema-qualified type as SQL; for a domain, its base type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The operator that compares its values with each other, as SQL.
    pub equals: String,
    /// Whether ON DELETE SET NULL and SET DEFAULT change the column.
    pub is_set: bool,
}

impl ForeignKey {
    /// The table at one end.
    pub fn rel(&self, end: End) -> Oid {
        Oid::from(match end {
            End::Referencing => self.referencing,
            End::Referenced => self.referenced,
        })
    }

    /// The key's columns at one end.
    pub fn columns(&self, end: End) -> impl Iterator<Item = &Column> {
        self.columns.iter().map(move |pair| pair.column(end))
    }

    /// `column = value` for each column of the table at `end`, named `x`, as SQL. The values, which are
    /// texts, are those of a row at `of`.
    pub fn equal(&self, end: End, of: End, value: impl Fn(usize) -> String) -> String {
        let compare = |(at, pair): (usize, &Pair)| {
            let own = format!("x.{}", identifier::quote_identifier(&pair.column(end).name));
            let value = format!("({})::{}", value(at), pair.column(of).kind);
            // Like PostgreSQL, a search for referencing rows keeps to their column's collation and index if it can.
            match (end, of) {
                (End::Referenced, End::Referencing) => pair.compare([own, value], true),
                (End::Referencing, End::Referenced) => {
                    pair.compare([value, own], pair.needs_referenced_collation())
                }
                _ => format!("{own} {} {value}", pair.column(end).equals),
            }
        };
        self.columns.iter().enumerate().map(compare).collect::<Vec<_>>().join(" AND ")
    }
}

impl Column {
    /// SQL that gives [`ForeignKey::equal`] the value which an expression of type `text` spells. A cast from `text` to
    /// a user's type may be a user's function, whereas `json_to_record` calls the type's input function.
    pub fn read_from(&self, text: &str) -> String {
        match &self.kind {
            kind if kind.starts_with("pg_catalog.") => text.to_owned(),
            kind => format!(
                "SELECT r.v FROM pg_catalog.json_to_record(pg_catalog.json_build_object('v', {text})) AS r(v {kind})"
            ),
        }
    }

    /// Casts a value of the column's type to that of an operand, if they differ.
    fn cast(&self, value: String, operand: &Option<String>) -> String {
        match operand {
            Some(kind) if *kind != self.kind => format!("{value}::{kind}"),
            _ => value,
        }
    }
}

impl Pair {
    /// Another foreign key whose cascade can give the referencing column a new value.
    pub fn also_set_by(&self) -> Option<&str> {
        self.comparison.also_set_by.as_deref()
    }

    /// Whether values may be equal for the foreign key that differ for the referencing column.
    pub fn needs_referenced_collation(&self) -> bool {
        self.comparison.collation.is_some() && self.comparison.is_nondeterministic
    }

    /// `referencing = ANY (…)` as SQL, for the row `x` and literals of referenced values. `None` if the operator has
    /// no commutator, or is polymorphic, so that the values may be arrays themselves.
    pub fn references_any(&self, literals: impl Iterator<Item = String>) -> Option<String> {
        let Comparison { operands: [Some(_), Some(_)], commutator: Some(equals), .. } =
            &self.comparison
        else {
            return None;
        };
        let own = format!("x.{}", identifier::quote_identifier(&self.referencing.name));
        let own = self.referencing_operand(own, self.needs_referenced_collation());
        let values =
            literals.map(|it| self.referenced_operand(format!("{it}::{}", self.referenced.kind)));
        Some(format!("{own} {equals} ANY (ARRAY[{}])", Vec::from_iter(values).join(", ")))
    }

    /// `referenced = referencing` as SQL; with `collates`, by the collation of the referenced column.
    fn compare(&self, [referenced, referencing]: [String; 2], collates: bool) -> String {
        let referencing = self.referencing_operand(referencing, collates);
        format!("{} {} {referencing}", self.referenced_operand(referenced), self.equals)
    }

    fn referenced_operand(&self, value: String) -> String {
        self.referenced.cast(value, &self.comparison.operands[0])
    }

    fn referencing_operand(&self, value: String, collates: bool) -> String {
        let value = self.referencing.cast(value, &self.comparison.operands[1]);
        match self.comparison.collation.as_ref().filter(|_| collates) {
            Some(name) => format!("{value} COLLATE {name}"),
            None => value,
        }
    }

    /// The column at one end.
    pub fn column(&self, end: End) -> &Column {
        match end {
            End::Referencing => &self.referencing,
            End::Referenced => &self.referenced,
        }
    }
}

thread_local! {
    static BY_CONSTRAINT: RefCell<Cache<Oid, Rc<ForeignKey>>> = RefCell::default();
    static BY_NAME: RefCell<Cache<(Oid, String), Oid>> = RefCell::default();
}

/// The foreign key of a constraint.
pub fn key_of(constraint: Oid) -> Result<Rc<ForeignKey>, Report> {
    get_or_load(&BY_CONSTRAINT, constraint, || {
        let query = "SELECT shardman.describe_reference($1)";
        let rows = queries::read_latest(PG_CONSTRAINT, query, &[constraint.into()])?;
        let described = rows.into_iter().flatten().flatten().next();
        let key = described.and_then(|text| serde_json::from_str::<ForeignKey>(&text).ok());
        let mut key = key.ok_or_else(|| unreadable_key("Its constraint is not there."))?;
        key.constraint = constraint;
        for (pair, comparison) in key.columns.iter_mut().zip(comparisons(constraint)?) {
            pair.comparison = comparison;
        }
        Ok(Rc::new(key))
    })
}

/// Reads how each pair of columns is compared. The query is part of the library, which also runs on the catalogue of
/// 0.2.0.
fn comparisons(constraint: Oid) -> Result<Vec<Comparison>, Report> {
    let rows = queries::read_latest(
        PG_CONSTRAINT,
        "SELECT pg_catalog.json_build_object(
                    'operands', ARRAY(
                        SELECT CASE WHEN t.typtype OPERATOR(pg_catalog.<>) 'p' THEN shardman.base_type(t.oid) END
                        FROM (VALUES (1, o.oprleft), (2, o.oprright)) AS operand(side, kind)
                             JOIN pg_catalog.pg_type AS t ON t.oid OPERATOR(pg_catalog.=) operand.kind
                        ORDER BY operand.side),
                    'commutator', (
                        SELECT pg_catalog.format('OPERATOR(%s.%s)', m.oprnamespace::pg_catalog.regnamespace, m.oprname)
                        FROM pg_catalog.pg_operator AS m
                        WHERE m.oid OPERATOR(pg_catalog.=) o.oprcom AND m.oprcode::pg_catalog.oid OPERATOR(pg_catalog.<>) 0),
                    'collation', CASE WHEN l.oid OPERATOR(pg_catalog.<>) a.attcollation THEN
                        pg_catalog.format('%s.%I', l.collnamespace::pg_catalog.regnamespace, l.collname) END,
                    'is_nondeterministic', l.collisdeterministic IS FALSE,
                    'also_set_by', (
                        SELECT f.conname FROM pg_catalog.pg_constraint AS f
                        WHERE f.conrelid OPERATOR(pg_catalog.=) k.conrelid AND f.oid OPERATOR(pg_catalog.<>) k.oid
                          AND c.own OPERATOR(pg_catalog.=) ANY (f.conkey)
                          AND f.confupdtype OPERATOR(pg_catalog.=) 'c' AND f.conparentid OPERATOR(pg_catalog.=) 0
                        ORDER BY 1 LIMIT 1))
         FROM pg_catalog.pg_constraint AS k
              CROSS JOIN LATERAL ROWS FROM (pg_catalog.unnest(k.conkey), pg_catalog.unnest(k.confkey), pg_catalog.unnest(k.conpfeqop))
                  WITH ORDINALITY AS c(own, other, equality, place)
              JOIN pg_catalog.pg_operator AS o ON o.oid OPERATOR(pg_catalog.=) c.equality
              JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) k.conrelid AND a.attnum OPERATOR(pg_catalog.=) c.own
              JOIN pg_catalog.pg_attribute AS r ON r.attrelid OPERATOR(pg_catalog.=) k.confrelid AND r.attnum OPERATOR(pg_catalog.=) c.other
              LEFT JOIN pg_catalog.pg_collation AS l ON l.oid OPERATOR(pg_catalog.=) r.attcollation
         WHERE k.oid OPERATOR(pg_catalog.=) $1 ORDER BY c.place",
        &[constraint.into()],
    )?;
    let read = |text: String| {
        serde_json::from_str(&text).map_err(|error| unreadable_key(&error.to_string()))
    };
    rows.into_iter().flatten().flatten().map(read).collect()
}

/// The foreign key that a table has under this name.
pub fn key_named(rel: Oid, name: &str) -> Result<Rc<ForeignKey>, Report> {
    let constraint = get_or_load(&BY_NAME, (rel, name.to_owned()), || {
        let rows = queries::read_latest(
            PG_CONSTRAINT,
            "SELECT oid FROM pg_catalog.pg_constraint
             WHERE conrelid OPERATOR(pg_catalog.=) $1 AND conname OPERATOR(pg_catalog.=) $2::pg_catalog.name",
            &[rel.into(), name.into()],
        )?;
        let found = parse_all::<Oid>(&rows)?.into_iter().next();
        found.ok_or_else(|| unreadable_key(&format!("Constraint \"{name}\" is not on this node.")))
    })?;
    key_of(constraint)
}

/// The error that only a concurrent schema change or a manual change of the catalogues can cause.
fn unreadable_key(detail: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not check a foreign key",
    )
    .detail(detail)
    .hint("Run the transaction again. If this persists, drop the foreign key and add it again.")
}
