//! Ranges that a user, or a rule, adds and takes away.

use cluster::TableId;
use cluster::ddl::{NodeCommand, SubpartChange, TableLock};
use cluster::sharding::{SecondLevel, Subpart, SubpartBound};
use pg::functions::not_null;
use pg::relation::{check_owner, printed_name};
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use super::apply::{ForReplicas, apply, for_replicas};
use super::bounds::new_subpart;
use crate::catalog::relation::no_such_table;
use crate::catalog::{ranges, registry, replica_levels};
use crate::ddl::common::in_use::check_table_not_moving;
use crate::ha::replicas;
use crate::schema_change::table_locks::lock_on_all_nodes;
use crate::schema_change::{lock_ddl, need_every_member, send};
use crate::tables::references::{self, End};
use crate::tables::unique;

#[pg_extern(sql = false)]
fn create_subpart(relid: pg_sys::Oid, snum: i32, partition_bound: Vec<Option<String>>) {
    create(relid, snum, &partition_bound).or_raise();
}

#[pg_extern(sql = false)]
fn drop_subpart(relid: pg_sys::Oid, snum: i32) {
    remove(relid, snum).or_raise();
}

#[pg_extern(sql = false)]
fn detach_subpart(relid: pg_sys::Oid, snum: i32) {
    detach(relid, snum).or_raise();
}

#[pg_extern(sql = false)]
fn attach_subpart(
    relid: Option<pg_sys::Oid>,
    snum: Option<i32>,
    partition_bound: Option<Vec<Option<String>>>,
) {
    let relid = not_null(relid, "the table").or_raise();
    let snum = not_null(snum, "the number of the subpartition").or_raise();
    attach(relid, snum, |level| partition_bound.map(|it| parse_bound(level, &it)).transpose())
        .or_raise();
}

/// Makes an empty range.
pub fn create(rel: pg_sys::Oid, number: i32, bounds: &[Option<String>]) -> Result<(), Report> {
    let (table, level) = begin(rel)?;
    let bound = parse_bound(&level, bounds)?;
    let number = u32::try_from(number).map_err(|_| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("{number} is not the number of a subpartition"),
        )
        .hint("Numbers begin with 0.")
    })?;
    if level.subparts.iter().any(|subpart| subpart.number == number) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
            format!("subpartition {number} of {} exists already", printed_name(rel)),
        )
        .hint("Look at shardman.subparts."));
    }
    lock_default(rel, &level)?;
    apply_everywhere(table, SubpartChange::Create(new_subpart(rel, &level, number, &bound)?))
}

/// Prepares a new subpartition beside a default one, which every node has to search for rows of the new one.
pub fn lock_default(rel: pg_sys::Oid, level: &SecondLevel) -> Result<(), Report> {
    if !level.has_default() {
        return Ok(());
    }
    lock_on_all_nodes(rel, TableLock::AccessExclusive)?;
    need_every_member()
}

/// Drops a range with its rows.
pub fn remove(rel: pg_sys::Oid, number: i32) -> Result<(), Report> {
    let (table, level) = begin(rel)?;
    let subpart = existing(rel, &level, number)?;
    let drop = || apply_everywhere(table, SubpartChange::Drop { number: subpart.number });
    if subpart.is_detached { drop() } else { take_out(rel, &level, subpart, drop) }
}

/// Takes a range out of the table.
pub fn detach(rel: pg_sys::Oid, number: i32) -> Result<(), Report> {
    let (table, level) = begin(rel)?;
    let subpart = existing(rel, &level, number)?;
    if subpart.is_detached {
        return Err(wrong_state(rel, number, "is detached already"));
    }
    take_out(rel, &level, subpart, || {
        apply_everywhere(table, SubpartChange::Detach { number: subpart.number })
    })
}

/// Has `change` take a subpartition out of its table. No trigger fires for its rows, so keys between nodes follow here.
fn take_out(
    rel: pg_sys::Oid,
    level: &SecondLevel,
    subpart: &Subpart,
    change: impl FnOnce() -> Result<(), Report>,
) -> Result<(), Report> {
    lock_on_all_nodes(rel, TableLock::AccessExclusive)?;
    change()?;
    unique::forget_rows(rel, &level.column, &subpart.bound)?;
    references::check_after_bulk_change(rel, End::Referenced)
}

/// Attaches a detached range, with its former bounds or with those that `bound` returns.
pub fn attach(
    rel: pg_sys::Oid,
    number: i32,
    bound: impl FnOnce(&SecondLevel) -> Result<Option<SubpartBound>, Report>,
) -> Result<(), Report> {
    let (table, level) = begin(rel)?;
    let subpart = existing(rel, &level, number)?;
    if !subpart.is_detached {
        return Err(wrong_state(rel, number, "is not detached"));
    }
    let bound = bound(&level)?.unwrap_or_else(|| subpart.bound.clone());
    lock_default(rel, &level)?;
    apply_everywhere(
        table,
        SubpartChange::Attach(new_subpart(rel, &level, subpart.number, &bound)?),
    )?;
    unique::rebuild(rel)?;
    references::check_after_bulk_change(rel, End::Referencing)
}

fn parse_bound(level: &SecondLevel, texts: &[Option<String>]) -> Result<SubpartBound, Report> {
    SubpartBound::requested(texts, level.is_list).ok_or_else(|| {
        if level.is_list {
            return Report::new(
                PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
                "a list has at least one value",
            )
            .hint("Write ARRAY['north', 'east'], or ARRAY['default'] for all other values.");
        }
        Report::new(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, "a range has two bounds")
            .hint("Write ARRAY['2026-01-01', '2026-02-01']; minvalue and maxvalue are bounds, too.")
    })
}

fn wrong_state(rel: pg_sys::Oid, number: i32, state: &str) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("subpartition {number} of {} {state}", printed_name(rel)),
    )
    .hint("Look at shardman.subparts.")
}

/// Takes the DDL lock, and checks that the table's ranges can be changed.
pub fn begin(rel: pg_sys::Oid) -> Result<(TableId, SecondLevel), Report> {
    lock_ddl()?;
    let name = printed_name(rel);
    let Some(table) = registry()?.table_of(rel).map(|table| table.table_id) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{name} is not a sharded table"),
        )
        .hint("Look at shardman.sharded_tables."));
    };
    check_owner(rel)?;
    let level = ranges::of(table)?.ok_or_else(|| has_no_ranges(rel))?;
    check_table_not_moving(rel)?;
    Ok((table, level))
}

/// The error for a sharded table without a second level.
pub fn has_no_ranges(rel: pg_sys::Oid) -> Report {
    let name = printed_name(rel);
    Report::new(PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE, format!("{name} has no subpartitions"))
        .detail("It was created without the option \"partition_by\".")
}

fn existing(rel: pg_sys::Oid, level: &SecondLevel, number: i32) -> Result<&Subpart, Report> {
    let is_it = |subpart: &&Subpart| i64::from(subpart.number) == i64::from(number);
    level.subparts.iter().find(is_it).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
            format!("subpartition {number} of {} does not exist", printed_name(rel)),
        )
        .hint("Look at shardman.subparts.")
    })
}

/// Applies a change of ranges on all nodes.
pub fn apply_everywhere(table: TableId, change: SubpartChange) -> Result<(), Report> {
    let (rel, group) = registry()?
        .table(table)
        .map(|it| (it.rel, it.group_id))
        .ok_or_else(|| no_such_table(table))?;
    match for_replicas(table, &change)? {
        ForReplicas::Nothing => {}
        ForReplicas::AtOnce => replicas::drop_unable_to_follow(group).map(drop)?,
        ForReplicas::AfterDraining => replicas::drain_streams(rel).map(drop)?,
        ForReplicas::Dropped if replica_levels::levels()?.get(&group).is_some_and(|it| *it > 0) => {
            return Err(Report::not_supported(format!(
                "cannot detach a subpartition of {}",
                printed_name(rel)
            ))
            .detail("The table has replicas, and a failover would lose the detached rows.")
            .hint("Copy the rows that you need with a query, and then drop the subpartition."));
        }
        ForReplicas::Dropped => replicas::drop_all_for_change(group)?,
    }
    let command = NodeCommand::ChangeSubpart { table, change: change.clone() };
    send::send_to_all_while(&command, || apply(table, &change))
}
