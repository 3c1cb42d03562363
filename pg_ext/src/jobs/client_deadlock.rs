//! A transaction that waits for a job which waits for that transaction. No deadlock detector sees
//! this, because waiting for a job is not a lock wait.

use std::time::Instant;

use cluster::jobs::{Job, JobId, JobKind, JobStatus, Jobs};
use cluster::{NodeId, TableId};
use fdw::session;
use pg::relation::printed_name;
use pg::{Report, transaction};
use pgrx::prelude::*;

use super::order::{moves_of, older_job};
use crate::catalog::{queries, registry};
use crate::node::identity::my_identity;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::JOB_DEADLOCK_CHECK_INTERVAL;

/// The types of this transaction's own locks for which others wait: `virtualxid` for concurrent index
/// builds, `transactionid` for the creation of a slot. A process that waits for a row instead has a
/// transaction id or a tuple lock.
const AWAITED: &str = "
    WITH lock AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks)
    SELECT pg_catalog.string_agg(wanted.locktype, ' ')
    FROM lock AS wanted JOIN lock AS mine
         ON mine.transactionid OPERATOR(pg_catalog.=) wanted.transactionid
            OR mine.virtualxid OPERATOR(pg_catalog.=) wanted.virtualxid
    WHERE mine.pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() AND mine.granted AND NOT wanted.granted
      AND (wanted.virtualxid IS NOT NULL OR NOT EXISTS (
              SELECT FROM lock AS other
              WHERE other.pid OPERATOR(pg_catalog.=) wanted.pid AND other.granted
                AND other.locktype OPERATOR(pg_catalog.=) ANY ('{transactionid,tuple}')))";

/// What the current transaction has that a job may have to wait for.
pub struct Holdings {
    /// Whether it has locked a table here to change it. An index build on that table that did not wait
    /// for this transaction would lack its rows.
    pub changes_tables: bool,
    /// The nodes on which it has written or is about to.
    written_on: Vec<NodeId>,
    /// The sharded tables that it has locked on this node, with their colocation groups.
    locked: Vec<(pg_sys::Oid, TableId)>,
    /// The nodes on which it may hold locks on them: this one, and those on which it is open.
    open_on: Vec<NodeId>,
    last_check: Instant,
    /// The job that was blocked at the last check.
    suspect: Option<JobId>,
}

impl Holdings {
    /// Collects the current transaction's locks and writes, which do not change while it waits.
    pub fn find() -> Result<Self, Report> {
        let mut written_on = session::node_writers();
        let changes_tables = changes_tables()?;
        let has_id = transaction::xid_if_any() != pg_sys::InvalidTransactionId;
        let me = my_identity()?.node_id;
        if has_id || changes_tables {
            written_on.push(me);
        }
        let rels = queries::look_up_pinned::<Vec<pg_sys::Oid>>(
            "SELECT array_agg(relation) FROM pg_locks
             WHERE pid = pg_backend_pid() AND relation IS NOT NULL",
            &[],
        )?;
        let registry = registry()?;
        let tables = rels.into_iter().flatten().filter_map(|rel| registry.table_of(rel));
        let locked = tables.map(|table| (table.rel, table.group_id)).collect();
        Ok(Holdings {
            changes_tables,
            written_on,
            locked,
            open_on: [vec![me], session::nodes_in_transaction()].concat(),
            last_check: Instant::now(),
            suspect: None,
        })
    }

    /// An error if `awaited` cannot end before the current transaction does.
    pub fn check(&mut self, awaited: &Job, jobs: &Jobs) -> Result<(), Report> {
        let has_nothing = self.written_on.is_empty() && self.locked.is_empty();
        if has_nothing || self.last_check.elapsed() < JOB_DEADLOCK_CHECK_INTERVAL {
            return Ok(());
        }
        let found = self.first_blocked(&needed_by(awaited, jobs)?)?;
        self.last_check = Instant::now();
        let before = std::mem::replace(&mut self.suspect, found.as_ref().map(|(job, _)| *job));
        let Some((_, why)) = found.filter(|(job, _)| Some(*job) == before) else { return Ok(()) };
        let id = awaited.id;
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            format!("cannot wait for job {id} in a transaction that the job waits for"),
        )
        .detail(why)
        .hint(format!(
            "The job goes on when this transaction has ended. Call shardman.wait_cmd({id}) in a statement of its own."
        )))
    }

    /// The first of these jobs that waits for the current transaction, and why.
    fn first_blocked(&self, needed: &[&Job]) -> Result<Option<(JobId, String)>, Report> {
        let me = my_identity()?.node_id;
        for job in needed {
            if let Some(rel) = self.lock_against(job)? {
                let table = printed_name(rel);
                let why = format!("This transaction holds a lock on table {table}.");
                return Ok(Some((job.id, why)));
            }
        }
        for node in &self.written_on {
            let awaited = awaited_on(*node, me)?;
            let waits = |job: &&&Job| match job.kind {
                // Jobs that wait for this transaction may occupy all job workers of the node.
                _ if job.status == JobStatus::Waiting => !awaited.is_empty(),
                JobKind::MovePartition { source, .. } | JobKind::CreateReplica { source, .. } => {
                    source == *node && awaited.contains("transactionid")
                }
                JobKind::CreateIndex(_) | JobKind::Reindex { .. } | JobKind::DropIndex { .. } => {
                    awaited.contains("virtualxid")
                }
                _ => false,
            };
            if let Some(job) = needed.iter().find(waits) {
                return Ok(Some((job.id, format!("This transaction has written on node {node}."))));
            }
        }
        Ok(None)
    }

    /// A table that this transaction has locked and that the cutover of a move has yet to lock.
    fn lock_against(&self, job: &Job) -> Result<Option<pg_sys::Oid>, Report> {
        let JobKind::MovePartition { group, partition, source, destination, .. } = job.kind else {
            return Ok(None);
        };
        let registry = registry()?;
        let at = registry.placement(group).unwrap_or_default().get(usize::from(partition.0));
        let is_open_there = [source, destination].iter().any(|node| self.open_on.contains(node));
        let is_ahead = job.ending.is_none() && at == Some(&source) && is_open_there;
        Ok(self.locked.iter().find(|(_, of)| is_ahead && *of == group).map(|(rel, _)| *rel))
    }
}

/// Whether this transaction has locked a table for writing. Temporary tables do not count: nobody else can index them.
fn changes_tables() -> Result<bool, Report> {
    let found = queries::look_up_pinned::<bool>(
        "SELECT true FROM pg_locks AS l JOIN pg_class AS c ON c.oid = l.relation
         WHERE l.pid = pg_backend_pid() AND l.mode = 'RowExclusiveLock'
           AND c.relkind = 'r' AND c.relpersistence <> 't'",
        &[],
    )?;
    Ok(found.is_some())
}

fn awaited_on(node: NodeId, me: NodeId) -> Result<String, Report> {
    let found = match node == me {
        true => queries::look_up::<String>(AWAITED, &[])?,
        false => RemoteQuery::from(AWAITED).ask(node)?.optional()?,
    };
    Ok(found.unwrap_or_default())
}

/// The jobs that have to end for `awaited` to end and that do not just wait for an older one: itself,
/// its moves, and those that are ahead of them.
fn needed_by<'a>(awaited: &'a Job, jobs: &'a Jobs) -> Result<Vec<&'a Job>, Report> {
    let mut needed = Vec::new();
    for mut job in [awaited].into_iter().chain(moves_of(awaited.id, jobs)) {
        while let Some(older) = older_job(job, jobs)?.and_then(|id| jobs.get(id)) {
            job = older;
        }
        needed.push(job);
    }
    Ok(needed)
}
