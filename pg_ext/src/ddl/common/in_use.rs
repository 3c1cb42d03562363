//! Refuses DDL on tables that a job is moving or redistributing.

use std::cell::Cell;

use cluster::jobs::JobId;
use cluster::redistribution::{job_of_schema, table_of_changes};
use cluster::{NodeId, TableId};
use pg::relation::printed_name;
use pg::{Report, rows, syscache};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, ShardedTable, registry, replica_levels};

thread_local! {
    static OWN_JOB: Cell<Option<JobId>> = const { Cell::new(None) };
}

/// Refuses DDL on a table that is being moved. The DDL lock is held, so no move begins meanwhile.
pub fn check_table_not_moving(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some(group) = registry()?.table_of(rel).map(|table| table.group_id) else { return Ok(()) };
    check_group_not_moving(group, &format!("cannot alter table {}", printed_name(rel)))
}

/// Fails with `message` if a job is moving or redistributing a colocation group.
pub fn check_group_not_moving(group: TableId, message: &str) -> Result<(), Report> {
    if let Some(job) = is_redistributing(group)? {
        return Err(in_use(message, &format!("Job {job} is giving it other partitions.")));
    }
    let moves = if replica_levels::are_possible() { "AND NOT stays" } else { "" };
    let _acting = ActingAs::owner_of_the_catalogs();
    let moving = rows::select::<(i32, i64)>(
        &format!(
            "SELECT pnum, job_id FROM shardman.move
                 WHERE group_id OPERATOR(pg_catalog.=) $1 {moves} ORDER BY pnum LIMIT 1"
        ),
        &[(group.0 as i64).into()],
    )?;
    let Some((partition, job)) = moving.first() else { return Ok(()) };
    Err(in_use(message, &format!("Job {job} is moving its partition {partition} to another node.")))
}

/// The error for a job whose tables were dropped or redistributed.
pub fn group_is_gone(group: TableId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        format!("colocation group {group} does not exist any more"),
    )
}

/// The error for a job whose partition was promoted on another node meanwhile.
pub fn promoted_elsewhere(at: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("the partition has failed over to its replica on node {at}"),
    )
}

/// The error for DDL that has to wait for a job.
pub fn in_use(message: &str, detail: &str) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE, message)
        .detail(detail)
        .hint("Wait for it with shardman.wait_cmd(), or stop it with shardman.cancel_cmd().")
}

/// The job that is rebuilding tables of a colocation group, unless this session works for it.
pub fn is_redistributing(group: TableId) -> Result<Option<JobId>, Report> {
    let registry = registry()?;
    let members = registry.tables().iter().filter(|table| table.group_id == group);
    Ok(members.filter_map(changes_in).map(|(job, _)| job).find(|job| Some(*job) != OWN_JOB.get()))
}

/// If `table` stores captured changes, the job that captures them and the table that they belong to.
pub fn changes_in(table: &ShardedTable) -> Option<(JobId, TableId)> {
    let (schema, name) = (syscache::schema_name_of(table.rel), syscache::relation_name(table.rel));
    Some((job_of_schema(&schema)?, table_of_changes(&name)?))
}

/// The managed tables whose changes other nodes apply later.
pub fn with_log_or_replicas() -> Result<Vec<pg_sys::Oid>, Report> {
    let (registry, levels) = (registry()?, replica_levels::levels()?);
    let mut tables = registry.relations();
    tables.retain(|rel| {
        registry.logged_of(*rel).is_some()
            || registry.table_of(*rel).is_some_and(|table| levels.contains_key(&table.group_id))
    });
    Ok(tables)
}

/// While alive, this session may alter the tables whose changes a job captures.
pub struct OwnJob(Option<JobId>);

impl OwnJob {
    /// Marks this session as working for `job`.
    pub fn begin(job: JobId) -> OwnJob {
        OwnJob(OWN_JOB.replace(Some(job)))
    }
}

impl Drop for OwnJob {
    fn drop(&mut self) {
        OWN_JOB.set(self.0);
    }
}
