//! DDL on tables that are on the move.

use std::cell::Cell;

use cluster::jobs::JobId;
use cluster::redistribution::{job_of_schema, table_of_changes};
use cluster::{NodeId, TableId};
use pg::Report;
use pg::relation::printed_name;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::catalog::{ActingAs, ShardedTable, registry, replica_levels};
use crate::ha::replicas;

/// Refuses DDL on sharded tables of which a partition is on the move. The DDL lock is held, so no move
/// begins meanwhile. Their replicas are made anew afterwards.
pub fn tables_not_while_moving(rels: &[pg_sys::Oid]) -> Result<(), Report> {
    let registry = registry()?;
    rels.iter().filter_map(|rel| registry.table_of(*rel)).try_for_each(|table| {
        replicas::before_change(table.group_id)?;
        table_not_on_the_move(table.rel)
    })
}

/// The same for DDL that replicas follow, or that does not concern them.
pub fn table_not_on_the_move(rel: pg_sys::Oid) -> Result<(), Report> {
    let Some(group) = registry()?.table_of(rel).map(|table| table.group_id) else { return Ok(()) };
    not_while_moving(group, &format!("cannot alter table {}", printed_name(rel)))
}

/// The same for a colocation group; `message` says what cannot be done.
pub fn not_while_moving(group: TableId, message: &str) -> Result<(), Report> {
    if let Some(job) = is_redistributing(group)? {
        return Err(in_use(message, &format!("Job {job} is giving it other partitions.")));
    }
    let moves = if replica_levels::are_possible() { "AND NOT stays" } else { "" };
    let _acting = ActingAs::owner_of_the_catalogs();
    let moving = Spi::connect(|client| -> Result<Option<(i32, i64)>, Report> {
        let mut rows = client.select(
            &format!(
                "SELECT pnum, job_id FROM shardman.move
                 WHERE group_id OPERATOR(pg_catalog.=) $1 {moves} ORDER BY pnum LIMIT 1"
            ),
            None,
            &[(group.0 as i64).into()],
        )?;
        Ok(match rows.next() {
            Some(row) => Some((row.get(1)?.unwrap_or_default(), row.get(2)?.unwrap_or_default())),
            None => None,
        })
    })?;
    let Some((partition, job)) = moving else { return Ok(()) };
    Err(in_use(message, &format!("Job {job} is moving its partition {partition} to another node.")))
}

/// For a job whose tables were dropped or redistributed.
pub fn group_is_gone(group: TableId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        format!("colocation group {group} does not exist any more"),
    )
}

/// For a job whose partition was promoted on another node meanwhile.
pub fn has_gone_on(at: NodeId) -> Report {
    Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("the partition has gone on from its replica on node {at}"),
    )
}

/// The refusal of DDL that has to wait for a job.
pub fn in_use(message: &str, detail: &str) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE, message)
        .detail(detail)
        .hint("Wait for it with shardman.wait_cmd(), or stop it with shardman.cancel_cmd().")
}

thread_local! {
    static OURS: Cell<Option<JobId>> = const { Cell::new(None) };
}

/// The job that makes tables of a colocation group anew, if it is another session's.
pub fn is_redistributing(group: TableId) -> Result<Option<JobId>, Report> {
    let registry = registry()?;
    let members = registry.tables().iter().filter(|table| table.group_id == group);
    Ok(members.filter_map(changes_in).map(|(job, _)| job).find(|job| Some(*job) != OURS.get()))
}

/// The job for which a table holds changes, and of which table; `None` for all others.
#[allow(unsafe_code)]
pub fn changes_in(table: &ShardedTable) -> Option<(JobId, TableId)> {
    // SAFETY: syscache look-ups; palloc'd names or null.
    let (schema, name) = unsafe {
        let schema = pg_sys::get_namespace_name(pg_sys::get_rel_namespace(table.rel));
        (text_of(schema), text_of(pg_sys::get_rel_name(table.rel)))
    };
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

/// While alive, this session may alter tables whose changes are written down; then as before.
pub struct Ours(Option<JobId>);

impl Ours {
    /// Of the job that makes them anew.
    pub fn begin(job: JobId) -> Ours {
        Ours(OURS.replace(Some(job)))
    }
}

impl Drop for Ours {
    fn drop(&mut self) {
        OURS.set(self.0);
    }
}
