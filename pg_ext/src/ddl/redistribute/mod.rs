//! `shardman.redistribute_table()` and `shardman.undistribute_table()`: sharded tables that become others.
//!
//! All is done by ordinary statements: `cluster::redistribution` has them. A job makes the new table while
//! the present one is used (`online`). Within a transaction block, and where nothing tells rows apart, the
//! user's transaction does it and keeps others from writing.
#![allow(unsafe_code)]

use cluster::jobs::Redistribution;
use cluster::redistribution::{Wanted, schema_of};
use cluster::sharding::{StorageParameter, TableDefinition};
use pgrx::prelude::*;

use super::dependents;
use super::distribute::check_session;
use super::lock_ddl;
use crate::catalog::{
    ActingAs, ShardedTable, check_owner, plans, printed_name, qualified_name, registry,
};
use crate::membership::random_hex;
use crate::replicas;
use crate::report::{OrRaise, Report};
use crate::schema_change;

mod anew;
mod columns;
mod foreign_keys;
mod noting;
mod online;
mod watching;

use anew::{Anew, concerned, options, run};
pub use foreign_keys::ForeignKey;
pub use online::Online;
pub use watching::{is_redistributing, watch_here};

/// `shardman.redistribute_table(regclass, text, integer, text)`.
#[pg_extern(sql = false)]
fn redistribute_table(
    rel: pg_sys::Oid,
    distributed_by: Option<&str>,
    num_parts: Option<i32>,
    colocate_with: Option<&str>,
) {
    redistribute(rel, distributed_by, num_parts, colocate_with, None).or_raise();
}

/// Changes what was said when a table was made: these options, each with its value.
pub fn change(rel: pg_sys::Oid, options: &[StorageParameter]) -> Result<(), Report> {
    let value = |name: &str| options.iter().find(|it| it.name == name)?.value.as_deref();
    let number = |name: &str| {
        let number = value(name).map(|text| {
            text.parse::<i32>().map_err(|_| {
                let message = format!("invalid value for option \"{name}\": \"{text}\"");
                Report::new(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, message)
            })
        });
        number.transpose()
    };
    const CHANGED: [&str; 4] = ["distributed_by", "num_parts", "colocate_with", "replicas"];
    if let Some(other) = options.iter().find(|it| !CHANGED.contains(&it.name.as_str())) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!("option \"{}\" of a table cannot be changed", other.name),
        )
        .hint("Make another table with the option, and copy the rows."));
    }
    let (key, root) = (value("distributed_by"), value("colocate_with"));
    let (num_parts, replicas) = (number("num_parts")?, number("replicas")?);
    if key.is_some() || root.is_some() || num_parts.is_some() {
        return redistribute(rel, key, num_parts, root, replicas);
    }
    check_owner(rel)?;
    replicas.map_or(Ok(()), |replicas| replicas::set_level(rel, replicas))
}

fn redistribute(
    rel: pg_sys::Oid,
    distributed_by: Option<&str>,
    num_parts: Option<i32>,
    colocate_with: Option<&str>,
    replicas: Option<i32>,
) -> Result<(), Report> {
    check_session()?;
    let table = sharded(rel)?;
    check_owner(rel)?;
    let wanted = Redistribution {
        table: table.table_id,
        relation: qualified_name(rel),
        distributed_by: distributed_by.map(str::to_owned),
        num_parts,
        colocate_with: colocate_with.map(qualified).transpose()?,
        replicas,
    };
    let schema = schema_of(&random_hex(4)?);
    let tables = Anew::of(concerned(table, &wanted)?, schema.clone())?;
    if online::is_possible(&tables)? {
        return online::submit(wanted);
    }
    let tables = concerned(take(rel)?, &wanted)?;
    make_anew(Anew::of(tables, schema.clone())?, options(&wanted, &schema))
}

/// A table by the name that it has for the user, as it is called under any search path.
fn qualified(name: &str) -> Result<String, Report> {
    let found = plans::look_up::<pg_sys::Oid>(
        "SELECT pg_catalog.to_regclass($1)::pg_catalog.oid",
        &[name.into()],
    )?;
    // PostgreSQL says what is wrong.
    Ok(found.map_or_else(|| name.to_owned(), qualified_name))
}

/// `shardman.undistribute_table(regclass)`.
#[pg_extern(sql = false)]
fn undistribute_table(rel: pg_sys::Oid) {
    let done = || {
        let schema = schema_of(&random_hex(4)?);
        let tables = [take(rel)?];
        // Views of other nodes would have nothing to read.
        dependents::refuse(vec![rel], false)?;
        make_anew(Anew::of(tables.into(), schema)?, |_| Ok(Wanted::Ordinary))
    };
    done().or_raise();
}

fn sharded(rel: pg_sys::Oid) -> Result<ShardedTable, Report> {
    registry()?.table_of(rel).cloned().ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a sharded table", printed_name(rel)),
        )
        .hint("An ordinary table becomes one with shardman.distribute_table().")
    })
}

/// Makes tables anew in the user's transaction, as `wanted` says.
fn make_anew(
    tables: Anew,
    wanted: impl FnMut(&TableDefinition) -> Result<Wanted, Report>,
) -> Result<(), Report> {
    // Sequences draw from their blocks.
    schema_change::note_other_work();
    // Constraints, indexes and columns may call functions of the owner.
    let _acting = ActingAs::client(tables.owner);
    // Others can read them until the new ones take their places.
    tables.lock_writers_out()?;
    tables.create_schema()?;
    let made = tables.describe(wanted)?;
    for it in &made {
        it.open.iter().chain(&it.create).try_for_each(|sql| run(sql))?;
        run(&it.copy)?;
        it.indexes.iter().try_for_each(|sql| run(sql))?;
    }
    tables.take_views_along()?;
    tables.take_places(&made, &[])
}

/// The table, once nothing else changes the schema.
fn take(rel: pg_sys::Oid) -> Result<ShardedTable, Report> {
    check_session()?;
    sharded(rel)?;
    check_owner(rel)?;
    lock_ddl()?;
    sharded(rel)
}
