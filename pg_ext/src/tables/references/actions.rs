//! ON DELETE and ON UPDATE: ordinary statements about the referencing table, as its owner.

use cluster::environment::NO_JIT;
use cluster::identifier::quote_identifier;
use cluster::sharding::{VIA_PARENT, cascade_batches};
use pg::Report;
use pg::query::{Access, Query};
use pg::relation::{owner_of, qualified_name};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::canonical::Canonical;
use super::key::{self, Action, End, ForeignKey};
use super::lookup::{Values, reading_values, without_nulls};
use crate::catalog::ActingAs;
use crate::txn::statement_snapshot::with_latest_rows;

/// The number of keys that one statement changes, unless rows pass their keys round in a longer cycle.
const KEYS_PER_STATEMENT: usize = 500;
/// A statement for more keys than this runs without JIT, which takes minutes for expressions with thousands of terms.
const MAX_COMPILED_KEYS: usize = 10;

/// A key's old values, and the new ones unless the row was deleted.
pub type KeyChange = (Values, Vec<Option<String>>);

/// What has become of referenced rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The rows were deleted.
    Delete,
    /// The keys of the rows were changed.
    Update,
}

impl Event {
    /// What a foreign key does upon this event.
    pub fn action_of(self, key: &ForeignKey) -> Action {
        match self {
            Event::Delete => key.on_delete,
            Event::Update => key.on_update,
        }
    }
}

/// The kind of foreign key that acts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The action is a statement of its own, after the triggers of its cause.
    BetweenNodes,
    /// The action is part of a write via the parent, and its triggers fire with those of that write.
    Colocated,
    /// The action is a write via the parent of its own, of which the following actions are part.
    First,
}

/// Runs the foreign key's action on the rows that reference the old keys.
pub fn run(
    key: &ForeignKey,
    scope: Scope,
    event: Event,
    changes: &[&KeyChange],
) -> Result<(), Report> {
    let rel = key.rel(End::Referencing);
    let (table, action) = (qualified_name(rel), event.action_of(key));
    let _acting = ActingAs::keeping_keys(owner_of(rel));
    batches(key, event, changes).iter().try_for_each(|changes| {
        let statement = statement(key, event, action, changes, &table);
        for_keys(changes.len(), || match scope {
            Scope::BetweenNodes => Ok(Spi::run(&statement)?),
            Scope::First => Ok(Spi::run(&format!("{VIA_PARENT}{statement}"))?),
            Scope::Colocated => Query::Uncached(&format!("{VIA_PARENT}{statement}")).run(
                Access::Action,
                &[],
                |_| Ok(()),
            ),
        })
    })
}

/// Divides the changes among statements.
fn batches<'a>(
    key: &ForeignKey,
    event: Event,
    changes: &[&'a KeyChange],
) -> Vec<Vec<&'a KeyChange>> {
    let passes_keys_on = event == Event::Update && key.on_update == Action::Cascade;
    if !passes_keys_on || changes.len() <= KEYS_PER_STATEMENT {
        return changes.chunks(KEYS_PER_STATEMENT).map(<[_]>::to_vec).collect();
    }
    let forms = Vec::from_iter(changes.iter().map(|(old, new)| {
        (Canonical::of(key, old), without_nulls(new).map(|new| Canonical::of(key, &new)))
    }));
    let batches = cascade_batches(&forms, KEYS_PER_STATEMENT).into_iter();
    batches.map(|batch| batch.into_iter().map(|at| changes[at]).collect()).collect()
}

/// Runs a statement that spells out `count` keys.
fn for_keys<R>(count: usize, work: impl FnOnce() -> R) -> R {
    let settings: &[_] = if count > MAX_COMPILED_KEYS { &[NO_JIT] } else { &[] };
    fdw::TransmissionModes::within(settings, || reading_values(work))
}

/// Fails if rows reference these keys that the transaction's snapshot does not show.
pub fn check_visible(key: &ForeignKey, referenced: &[&Values]) -> Result<(), Report> {
    let rel = key.rel(End::Referencing);
    referenced.chunks(KEYS_PER_STATEMENT).try_for_each(|referenced| {
        let query = format!(
            "SELECT pg_catalog.count(*) FROM {} AS x WHERE {}",
            qualified_name(rel),
            references_any(key, referenced)
        );
        let count = || {
            let _acting = ActingAs::keeping_keys(owner_of(rel));
            for_keys(referenced.len(), || Spi::get_one::<i64>(&query))
        };
        let seen = count()?;
        with_latest_rows(
            &[rel],
            || if count()? == seen { Ok(()) } else { Err(concurrent_update()) },
        )
    })
}

/// The condition that the row `x` references a key.
fn references(key: &ForeignKey, values: &Values) -> String {
    key.equal(End::Referencing, End::Referenced, |at| quote_literal(&values[at]))
}

/// The condition that the row `x` references one of the keys. The time to plan the form with OR grows with the square
/// of their number.
fn references_any(key: &ForeignKey, keys: &[&Values]) -> String {
    if let [pair] = &key.columns[..]
        && keys.len() > 1
        && let Some(condition) = pair.references_any(keys.iter().map(|it| quote_literal(&it[0])))
    {
        return condition;
    }
    Vec::from_iter(keys.iter().map(|it| format!("({})", references(key, it)))).join(" OR ")
}

fn statement(
    key: &ForeignKey,
    event: Event,
    action: Action,
    changes: &[&KeyChange],
    table: &str,
) -> String {
    let equal = |old: &Values| references(key, old);
    let condition = references_any(key, &Vec::from_iter(changes.iter().map(|(old, _)| old)));
    if action == Action::Cascade && event == Event::Delete {
        return format!("DELETE FROM {table} AS x WHERE {condition}");
    }
    let assign = |(at, column): (usize, &key::Column)| {
        let name = quote_identifier(&column.name);
        let value = match action {
            Action::SetNull => "NULL".to_owned(),
            Action::SetDefault => "DEFAULT".to_owned(),
            // All at once: a key may become one that another has had.
            _ => {
                // The assignment converts the value, as it would not if it were read as the column's type.
                let kind = &key.columns[at].column(End::Referenced).kind;
                let cases = changes.iter().map(|(old, new)| {
                    let value = new[at].as_deref().map_or("NULL".to_owned(), quote_literal);
                    format!("WHEN {} THEN {value}::{kind}", equal(old))
                });
                format!("CASE {} END", cases.collect::<Vec<_>>().join(" "))
            }
        };
        format!("{name} = {value}")
    };
    let is_set = |(_, column): &(usize, &key::Column)| event == Event::Update || column.is_set;
    let columns = key.columns(End::Referencing).enumerate().filter(is_set).map(assign);
    format!("UPDATE {table} AS x SET {} WHERE {condition}", columns.collect::<Vec<_>>().join(", "))
}

/// The error for referencing rows that the transaction's snapshot does not show.
pub fn concurrent_update() -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access due to concurrent update",
    )
}
