//! Rebuilds tables with another distribution: `shardman.redistribute_table()` and related functions.
//!
//! All is done by ordinary statements: `cluster::redistribution` has them. A job makes the new table while
//! the present one is used (`online`). Within a transaction block, and where no key identifies rows, the
//! user's transaction does it and keeps others from writing.

mod capture;
mod capture_trigger;
mod columns;
mod eligibility;
mod foreign_keys;
mod goal;
mod online;
mod rebuild;
mod throttle;

use cluster::jobs::{Goal, IndexBuild, JobKind, Present, Redistribution};
use cluster::redistribution::schema_of;
use cluster::sharding::{LeafName, StorageParameter};
use pg::functions::not_null;
use pg::relation::{check_owner, printed_name, qualified_name};
use pg::{OrRaise, Report, compat};
use pgrx::prelude::*;

use super::common::conversion::check_session;
use super::common::dependents;
use crate::catalog::{ActingAs, registry, replica_levels};
use crate::ha::replicas;
use crate::jobs;
use crate::node::identity::my_identity;
use crate::node::role::random_hex;
use crate::node::serving::needs_upgrade;
use crate::partitions::lookup::partition_of;
use crate::rpc::peers;
use crate::schema_change::{self, lock_ddl};
use rebuild::{Rebuild, run};

pub use capture::watch_here;
pub use foreign_keys::ForeignKey;
pub use online::Online;

/// `shardman.redistribute_table(regclass, text, integer, text)`.
#[pg_extern(sql = false)]
fn redistribute_table(
    rel: Option<pg_sys::Oid>,
    distributed_by: Option<&str>,
    num_parts: Option<i32>,
    colocate_with: Option<&str>,
) {
    let rel = not_null(rel, "the table").or_raise();
    redistribute(rel, distributed_by, num_parts, colocate_with, None).or_raise();
}

/// Changes distribution options that were given when a table was created.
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
        return Err(Report::not_supported(format!(
            "option \"{}\" of a table cannot be changed",
            other.name
        ))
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

/// Rebuilds a table in the transaction that has converted its distribution columns. It leaves its colocation group,
/// since a copy within the group would take each row for one that stays in its partition.
pub fn place_rows_again(rel: pg_sys::Oid) -> Result<(), Report> {
    let registry = registry()?;
    let group = registry.table_of(rel).map(|it| it.group_id);
    if let Some(other) =
        registry.tables().iter().find(|it| Some(it.group_id) == group && it.rel != rel)
    {
        ereport!(
            PgLogLevel::WARNING,
            PgSqlErrorCode::ERRCODE_WARNING,
            format!(
                "table {} is no longer colocated with table {}",
                printed_name(rel),
                printed_name(other.rel)
            ),
            "Once their distribution columns have the same types, shardman.redistribute_table() can colocate them again."
        );
    }
    redistribute(rel, Some(&rebuild::definition(rel)?.distributed_by()), None, None, None)
}

fn redistribute(
    rel: pg_sys::Oid,
    distributed_by: Option<&str>,
    num_parts: Option<i32>,
    colocate_with: Option<&str>,
    replicas: Option<i32>,
) -> Result<(), Report> {
    if let Some(root) = colocate_with.map(rebuild::relation_named).transpose()?.flatten() {
        check_replicas(rel, root, replicas)?;
    }
    rebuild_tables(Redistribution {
        distributed_by: distributed_by.map(str::to_owned),
        num_parts,
        colocate_with: colocate_with.map(qualified).transpose()?,
        replicas,
        ..of_sharded(rel, Goal::Sharded)?
    })
}

/// A table that is colocated with `root` gets its number of replicas. Refuses another `wanted` number, and warns if the
/// table loses replicas without having asked for that.
fn check_replicas(rel: pg_sys::Oid, root: pg_sys::Oid, wanted: Option<i32>) -> Result<(), Report> {
    let (registry, levels) = (registry()?, replica_levels::levels()?);
    let level_of = |rel| {
        registry.table_of(rel).map(|it| levels.get(&it.group_id).map_or(0, |it| i32::from(*it)))
    };
    let (Some(before), Some(after)) = (level_of(rel), level_of(root)) else { return Ok(()) };
    let (table, root) = (printed_name(rel), printed_name(root));
    if wanted.is_some_and(|wanted| wanted != after) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("table {table} cannot have another number of replicas than table {root}"),
        )
        .detail(format!("Colocated tables have the same number, which is {after} here."))
        .hint("Change that of the other table first, with shardman.set_replevel()."));
    }
    if wanted.is_none() && after < before {
        ereport!(
            PgLogLevel::WARNING,
            PgSqlErrorCode::ERRCODE_WARNING,
            format!("the number of replicas of table {table} falls from {before} to {after}"),
            format!(
                "It has as many as table {root}. shardman.set_replevel() changes the number for both."
            )
        );
    }
    Ok(())
}

/// Resolves a table's name under the user's search path, and returns it qualified.
fn qualified(name: &str) -> Result<String, Report> {
    // PostgreSQL says what is wrong.
    Ok(rebuild::relation_named(name)?.map_or_else(|| name.to_owned(), qualified_name))
}

/// `shardman.undistribute_table(regclass)`.
#[pg_extern(sql = false)]
fn undistribute_table(rel: pg_sys::Oid) {
    let goal = Goal::Ordinary(my_identity().or_raise().node_id);
    of_sharded(rel, goal).and_then(rebuild_tables).or_raise();
}

#[pg_extern(sql = false)]
fn split_partition(part_name: Option<&str>, dest: Option<i32>) {
    let node = dest.map(|node| peers::active(&registry().or_raise(), node).or_raise().id);
    reshape(part_name.unwrap_or_default(), |partition| Goal::Split(partition, node)).or_raise();
}

#[pg_extern(sql = false)]
fn merge_partition(part_name: &str) {
    reshape(part_name, Goal::Merged).or_raise();
}

fn reshape(
    part_name: &str,
    goal: impl FnOnce(cluster::PartitionNumber) -> Goal,
) -> Result<(), Report> {
    needs_upgrade("a partition that is split or merged")?;
    let ((_, partition, _), registry) = (partition_of(part_name)?, registry()?);
    let rel = LeafName::parse(part_name).and_then(|leaf| registry.managed_rel(leaf.table));
    rebuild_tables(of_sharded(rel.unwrap_or_default(), goal(partition))?)
}

/// The job for CREATE UNIQUE INDEX CONCURRENTLY of a key without the distribution columns: the new table has it
/// from the start.
pub fn with_index(rel: pg_sys::Oid, index: IndexBuild) -> Result<JobKind, Report> {
    needs_upgrade("a unique key without the distribution columns")?;
    let colocate_with = Some(qualified_name(rel));
    let wanted = Redistribution { colocate_with, ..of_sharded(rel, Goal::Indexed(index))? };
    if let Some(why) = eligibility::obstacle(rel)? {
        return Err(Report::not_supported(format!(
            "cannot give table {} a unique key without the distribution columns concurrently",
            printed_name(rel)
        ))
        .detail(why)
        .hint("Leave out CONCURRENTLY."));
    }
    Rebuild::of(&wanted, String::new())?;
    Ok(JobKind::Redistribute(wanted))
}

/// Has a job make an ordinary table a sharded or replicated one while it is written, if that is possible and worth
/// it. `options` completes what is wanted. False if it is left to the user's transaction.
pub fn try_online(
    rel: pg_sys::Oid,
    goal: Goal,
    options: impl FnOnce(&mut Redistribution),
) -> Result<bool, Report> {
    if !eligibility::is_for_a_job(rel)? {
        return Ok(false);
    }
    dependents::warn_of_stored_oids(rel)?;
    let table = Present::Ordinary(my_identity()?.node_id, rel.to_u32());
    let mut wanted = Redistribution::new(table, qualified_name(rel), goal);
    options(&mut wanted);
    wanted.colocate_with = wanted.colocate_with.as_deref().map(qualified).transpose()?;
    submit(wanted).map(|()| true)
}

fn of_sharded(rel: pg_sys::Oid, goal: Goal) -> Result<Redistribution, Report> {
    let Some(table) = registry()?.table_of(rel).map(|table| table.table_id) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is not a sharded table", printed_name(rel)),
        )
        .hint("An ordinary table becomes one with shardman.distribute_table()."));
    };
    dependents::warn_of_stored_oids(rel)?;
    Ok(Redistribution::new(Present::Sharded(table), qualified_name(rel), goal))
}

/// Rebuilds sharded tables: by a job, or else in the user's transaction.
fn rebuild_tables(wanted: Redistribution) -> Result<(), Report> {
    check_session()?;
    let schema = schema_of(&random_hex::<4>()?);
    if eligibility::is_online(&Rebuild::of(&wanted, schema.clone())?.rels)? {
        return submit(wanted);
    }
    lock_ddl()?;
    let tables = Rebuild::of(&wanted, schema)?;
    // Sequences draw from their blocks.
    schema_change::note_other_work();
    // Constraints, indexes and columns may call functions of the owner.
    let _acting = ActingAs::client(tables.owner);
    // Others can read them until the new ones take their places.
    tables.lock_writers_out()?;
    dependents::hold_definitions(&tables.rels)?;
    let made = tables.create()?;
    for it in &made {
        it.open.iter().chain([&it.copy]).chain(&it.indexes).try_for_each(|sql| run(sql))?;
    }
    tables.analyze()?;
    tables.redirect_views()?;
    tables.replace_tables(&made, &[])?;
    tables.groups()?.into_iter().for_each(replicas::note_redistributed);
    Ok(())
}

/// Submits the job and waits for it.
fn submit(wanted: Redistribution) -> Result<(), Report> {
    compat::let_index_builds_pass();
    jobs::run(JobKind::Redistribute(wanted))
}
