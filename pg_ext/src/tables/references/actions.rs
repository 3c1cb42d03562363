//! ON DELETE and ON UPDATE: ordinary statements about the referencing table, as its owner.

use cluster::identifier::quote_identifier;
use cluster::sharding::VIA_PARENT;
use pg::Report;
use pg::query::{Access, Query};
use pg::relation::{owner_of, qualified_name};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::key::{self, Action, End, ForeignKey};
use super::lookup::{Values, reading_values};
use crate::catalog::ActingAs;
use crate::txn::statement_snapshot::with_latest_rows;

/// The number of keys that one statement changes, unless rows may take the former keys of others.
const KEYS_PER_STATEMENT: usize = 500;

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
    changes: &[&(Values, Vec<Option<String>>)],
) -> Result<(), Report> {
    let rel = key.rel(End::Referencing);
    let (table, action) = (qualified_name(rel), event.action_of(key));
    let _acting = ActingAs::keeping_keys(owner_of(rel));
    let is_at_once = event == Event::Update && action == Action::Cascade;
    let batch_size = if is_at_once { changes.len().max(1) } else { KEYS_PER_STATEMENT };
    changes.chunks(batch_size).try_for_each(|changes| {
        let statement = statement(key, event, action, changes, &table);
        reading_values(|| match scope {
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

/// Fails if rows reference these keys that the transaction's snapshot does not show.
pub fn check_visible(key: &ForeignKey, referenced: &[&Values]) -> Result<(), Report> {
    let rel = key.rel(End::Referencing);
    referenced.chunks(KEYS_PER_STATEMENT).try_for_each(|referenced| {
        let all: Vec<_> =
            referenced.iter().map(|it| format!("({})", references(key, it))).collect();
        let query = format!(
            "SELECT pg_catalog.count(*) FROM {} AS x WHERE {}",
            qualified_name(rel),
            all.join(" OR ")
        );
        let count = || {
            let _acting = ActingAs::keeping_keys(owner_of(rel));
            reading_values(|| Spi::get_one::<i64>(&query))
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

fn statement(
    key: &ForeignKey,
    event: Event,
    action: Action,
    changes: &[&(Values, Vec<Option<String>>)],
    table: &str,
) -> String {
    let equal = |old: &Values| references(key, old);
    let all: Vec<_> = changes.iter().map(|(old, _)| format!("({})", equal(old))).collect();
    let condition = all.join(" OR ");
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
