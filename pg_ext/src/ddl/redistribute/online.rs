//! The steps of the job that rebuilds tables while they are used, each in a transaction of its own.
//!
//! First the new tables are created, and triggers record which rows change from then on (`capture`). Then all rows are
//! copied under one snapshot of the cluster. Rows that have changed since are copied again, each round under one such
//! snapshot, until few are left. The cutover copies the rest under a lock, and replaces the present tables.

use std::time::Instant;

use cluster::environment::SEARCH_PATH;
use cluster::jobs::{Job, JobId, Present, Redistribution};
use cluster::redistribution::{Changes, copy_locally, schema_of_job};
use cluster::sharding::ColumnDefinition;
use cluster::{NodeId, TableId};
use pg::guc::with_settings;
use pg::relation::qualified_name;
use pg::rows::Required;
use pg::{Report, rows, syscache, transaction};
use pgrx::prelude::*;

use super::capture::{key_of, watch_ordinary};
use super::columns::equality_of;
use super::eligibility::obstacle;
use super::foreign_keys::{self, ForeignKey};
use super::goal::{affected_tables, layout, sharded};
use super::rebuild::{Rebuild, definition, drop_schema, revoke_defaults, run};
use super::throttle::Pacing;
use crate::catalog::distribution_key::is_whole;
use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::find_relation;
use crate::catalog::{ActingAs, ShardedTable, queries, registry, replica_levels};
use crate::ddl::common::dependents::hold_definitions;
use crate::ddl::common::in_use::{OwnJob, changes_in};
use crate::ha::replicas;
use crate::jobs;
use crate::node::identity::my_identity;
use crate::node::log_client::local_metadata;
use crate::schema_change::{self, lock_ddl};
use crate::tables::unique;
use crate::transfer::Spool;
use crate::txn::snapshot;

/// A job's tables.
pub struct Online<'a> {
    job: JobId,
    /// The role that submitted the job.
    user: &'a str,
    wanted: &'a Redistribution,
    schema: String,
}

impl<'a> Online<'a> {
    /// The tables of `job`, which is to carry out `wanted`.
    pub fn of(job: &'a Job, wanted: &'a Redistribution) -> Self {
        Online { job: job.id, user: &job.owner, wanted, schema: schema_of_job(job.id) }
    }

    /// Makes the new tables, empty, and those for changes. Returns the `shape` of the present ones.
    pub fn make(&self) -> Result<String, Report> {
        let _ours = OwnJob::begin(self.job);
        self.take_back()?;
        let tables = self.tables()?;
        let _acting = ActingAs::client(tables.owner);
        let is_ordinary = matches!(self.wanted.table, Present::Ordinary(..));
        if is_ordinary {
            // The DDL lock does not keep others from altering it.
            jobs::set_short_lock_timeout()?;
            tables.lock_writers_out()?;
        }
        // The table may have been altered since the job was submitted.
        for rel in &tables.rels {
            obstacle(*rel)?.map_or(Ok(()), |why| Err(self.altered().detail(why)))?;
        }
        tables.create()?.iter().flat_map(|it| &it.indexes).try_for_each(|sql| run(sql))?;
        self.each_changes(&tables, |rel, changes| {
            run(&changes.create())?;
            // Default privileges would give roles access to rows that the present table denies them.
            let new = find_relation(&self.schema, &syscache::relation_name(rel))?;
            [qualified_name(new), changes.qualified_name()]
                .iter()
                .try_for_each(|it| revoke_defaults(it))
        })?;
        if is_ordinary {
            watch_ordinary(&self.schema, tables.rels[0])?;
        }
        self.shape()
    }

    /// Whether each node can fill its own new partitions. The tables of unique keys need all rows at one instant.
    pub fn is_local(&self) -> Result<bool, Report> {
        let keys =
            self.tables()?.rels.into_iter().map(unique::has_keys).collect::<Result<Vec<_>, _>>()?;
        // All keys of a table with one partition are PostgreSQL's own.
        let is_whole =
            sharded(self.wanted)?.map(|table| is_whole(&table)).transpose()? == Some(true);
        Ok(layout(self.wanted)?.is_some() && !keys.contains(&true) && !is_whole)
    }

    /// Copies the rows of this node's new partitions.
    pub fn copy_here(&self) -> Result<(), Report> {
        let tables = self.tables()?;
        let (_own_work, _acting) = (OwnWork::begin(), ActingAs::restricted(tables.owner));
        tables.rels.iter().try_for_each(|rel| {
            let present = definition(*rel)?;
            let new = definition(find_relation(&self.schema, &present.name)?)?;
            let _pacing = Pacing::begin(*rel);
            copy_locally(&present, &new, my_identity()?.node_id).iter().try_for_each(|sql| run(sql))
        })
    }

    /// Copies all rows.
    pub fn copy(&self) -> Result<(), Report> {
        with_cluster_snapshot(|| {
            let tables = self.tables()?;
            let _acting = ActingAs::restricted(tables.owner);
            self.each_changes(&tables, |rel, changes| {
                // An earlier attempt may have come as far as its commit.
                run(&changes.delete_all())?;
                let _pacing = Pacing::begin(rel);
                run(&changes.copy_all())
            })
        })
    }

    /// Gathers statistics of the copied rows.
    pub fn analyze(&self) -> Result<(), Report> {
        let tables = self.tables()?;
        let _acting = ActingAs::client(tables.owner);
        tables.analyze()
    }

    /// Copies the rows that have changed since the last copy, and returns their number.
    pub fn catch_up(&self) -> Result<usize, Report> {
        with_cluster_snapshot(|| {
            let tables = self.locked_tables()?;
            let _acting = ActingAs::restricted(tables.owner);
            let mut count = 0;
            self.each_changes(&tables, |_, changes| {
                count += copy_changed(changes)?;
                run(&changes.forget())
            })?;
            Ok(count)
        })
    }

    /// The foreign keys from and to the tables that are valid now.
    pub fn foreign_keys(&self) -> Result<Vec<ForeignKey>, Report> {
        foreign_keys::valid(self.tables()?.rels)
    }

    /// The cutover: replaces the present tables, which had `shape` when the capture of their changes began. `keys` will
    /// be validated afterwards. Returns since when other sessions have been locked out.
    pub fn switch(&self, shape: &str, keys: &[ForeignKey]) -> Result<Instant, Report> {
        let _ours = OwnJob::begin(self.job);
        lock_ddl()?;
        schema_change::note_other_work();
        jobs::set_short_lock_timeout()?;
        let tables = self.locked_tables()?;
        let _acting = ActingAs::client(tables.owner);
        tables.lock_new()?;
        tables.redirect_views()?;
        tables.lock_all_out()?;
        let since = Instant::now();
        // A transaction that the locks have waited for may have created another view.
        tables.redirect_views()?;
        hold_definitions(&tables.rels)?;
        self.check_shape(shape)?;
        if foreign_keys::valid(tables.rels.clone())?.iter().any(|key| !keys.contains(key)) {
            return Err(self.altered());
        }
        let mut names = Vec::new();
        {
            let _acting = ActingAs::restricted(tables.owner);
            self.each_changes(&tables, |_, changes| {
                names.push(changes.qualified_name());
                copy_changed(changes).map(drop)
            })?;
        }
        let made = tables.describe()?;
        tables.replace_tables(&made, &names)?;
        Ok(since)
    }

    /// The colocation groups of the present tables and of the new ones.
    pub fn groups(&self) -> Result<Vec<TableId>, Report> {
        let registry = registry()?;
        let tables = registry.tables().iter();
        let tables = tables.filter(|it| {
            Present::Sharded(it.table_id) == self.wanted.table || self.is_in_schema(it.rel)
        });
        Ok(tables.map(|table| table.group_id).collect())
    }

    fn is_in_schema(&self, rel: pg_sys::Oid) -> bool {
        syscache::schema_name_of(rel) == self.schema
    }

    /// How many replicas in sync the new tables and the tables of their unique keys lack, of those
    /// that the active nodes can hold.
    pub fn missing_replicas(&self, is_cut_over: bool) -> Result<u64, Report> {
        let registry = registry()?;
        let named = super::rebuild::relation_named(&self.wanted.relation)?;
        let is_new = |table: &&ShardedTable| match is_cut_over {
            true => Some(table.rel) == named,
            false => self.is_in_schema(table.rel) && changes_in(table).is_none(),
        };
        let Some(group) = registry.tables().iter().find(is_new).map(|table| table.group_id) else {
            return Ok(0);
        };
        if replica_levels::levels()?.get(&group).is_none_or(|level| *level == 0) {
            return Ok(0);
        }
        let active = registry.members().iter().filter(|it| it.is_active && !it.is_witness);
        let active: Vec<_> = active.map(|member| member.id.0 as i32).collect();
        let missing = queries::look_up::<i64>(
            include_str!("missing_replicas.sql"),
            &[(group.0 as i64).into(), active.into()],
        )?;
        Ok(missing.map_or(0, i64::unsigned_abs))
    }

    /// Whether the new tables are in their places, or were never made.
    pub fn is_over(&self) -> Result<bool, Report> {
        lock_ddl()?;
        let found = Spi::get_one_with_args::<bool>(
            "SELECT pg_catalog.to_regnamespace($1) IS NULL",
            &[self.schema.as_str().into()],
        )?;
        Ok(found == Some(true))
    }

    /// Drops what a failed or canceled job has created. A node that is down does so when it returns.
    pub fn clean_up(&self) -> Result<(), Report> {
        if self.is_over()? {
            return Ok(());
        }
        lock_ddl()?;
        // This is decided before any table is locked, since the job tries again for as long as it is refused.
        for node in schema_change::missing_members()? {
            if self.cleanup_needs(node)? {
                schema_change::need_every_member()?;
            }
        }
        schema_change::declare_cleanup();
        self.take_back()
    }

    /// Whether the cleanup must wait for a missing node: it may still be serving, or replicas that the cleanup would
    /// drop may be all that is left of a user's rows.
    fn cleanup_needs(&self, node: NodeId) -> Result<bool, Report> {
        let (registry, metadata) = (registry()?, local_metadata()?);
        let is_down = registry.member(node).is_some_and(|member| member.is_down);
        if !is_down || metadata.needs_failover(node) || metadata.is_failing_over(node) {
            return Ok(true);
        }
        let (own, others): (Vec<_>, Vec<_>) = registry
            .tables()
            .iter()
            .partition(|it| syscache::schema_name_of(it.rel) == self.schema);
        for group in own.iter().map(|table| table.group_id) {
            if others.iter().any(|table| table.group_id == group)
                && registry.placement(group).is_some_and(|nodes| nodes.contains(&node))
                && replicas::may_have_replicas(group)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Drops the tables, triggers and schema that the job has created.
    fn take_back(&self) -> Result<(), Report> {
        let _ours = OwnJob::begin(self.job);
        if self.is_over()? {
            return Ok(());
        }
        jobs::set_short_lock_timeout()?;
        // The triggers are dropped, too. What has prevented the rebuild must not prevent its cleanup.
        if let Some(tables) = Rebuild::unchecked(self.wanted, self.schema.clone())? {
            let _acting = ActingAs::client(tables.owner);
            tables.lock_all_out()?;
        }
        let made = pg::query::get_one::<Vec<String>>(
            "SELECT array_agg(format('%I.%I', n.nspname, c.relname))
             FROM (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
                  JOIN pg_class AS c ON c.oid = t.rel
                  JOIN pg_namespace AS n ON n.oid = c.relnamespace
             WHERE n.nspname = $1::name",
            &[self.schema.as_str().into()],
        )?;
        if let Some(made) = made {
            run(&format!("DROP TABLE {}", made.join(", ")))?;
        }
        drop_schema(&self.schema, &[])
    }

    /// Finds and checks the tables, as the role that submitted the job.
    fn tables(&self) -> Result<Rebuild<'a>, Report> {
        let _acting = ActingAs::user(jobs::role_of(self.user)?);
        Rebuild::of(self.wanted, self.schema.clone())
    }

    /// Locks the present tables before their definitions are read. ALTER TABLE could otherwise change the owner between
    /// two reads, or wait for a sequence that this transaction has locked before its table.
    fn locked_tables(&self) -> Result<Rebuild<'a>, Report> {
        for rel in affected_tables(self.wanted)? {
            pg::locks::lock_relation(rel, pg_sys::AccessShareLock);
        }
        self.tables()
    }

    /// What has to stay as it is for all changes to be recorded and to fit the new table: the `layout` in the first
    /// line, and the `options` after it.
    fn shape(&self) -> Result<String, Report> {
        Ok(format!("{}\n{}", self.layout()?, self.options()?))
    }

    fn options(&self) -> Result<String, Report> {
        let tables = [affected_tables(self.wanted)?.into()];
        let read = || queries::look_up::<String>(include_str!("options.sql"), &tables);
        let options: String = with_settings(&[SEARCH_PATH], read)?.into_iter().collect();
        Ok(match self.wanted.table {
            // A lost partition of the new table may have been recreated, without the rows that were copied.
            Present::Ordinary(..) => format!("{options}{}", serde_json::json!(self.placements()?)),
            _ => options,
        })
    }

    /// The nodes of the present and the new partitions, by colocation group.
    fn placements(&self) -> Result<Vec<Option<Vec<NodeId>>>, Report> {
        let registry = registry()?;
        Ok(self.groups()?.into_iter().map(|it| registry.placement(it).map(<[_]>::to_vec)).collect())
    }

    /// Fails if a node of the tables was removed: the placement stays, but the rows that were copied there are gone.
    fn check_nodes(&self) -> Result<(), Report> {
        let registry = registry()?;
        let mut nodes = self.placements()?.into_iter().flatten().flatten();
        let Some(node) = nodes.find(|it| registry.member(*it).is_none()) else { return Ok(()) };
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!(
                "node {node}, which was to hold rows of table {}, was removed",
                self.wanted.relation
            ),
        )
        .hint("Run the statement again to copy the rows to the remaining nodes."))
    }

    /// Where partitions are, or the versions of an ordinary table's rows in the catalogues.
    fn layout(&self) -> Result<String, Report> {
        let Present::Ordinary(_, rel) = self.wanted.table else {
            // Also of the new ones: a node fills those that it has at the time.
            return Ok(serde_json::json!(self.placements()?).to_string());
        };
        let versions = queries::look_up_pinned::<String>(
            "SELECT string_agg(v.xmin::text, ' ' ORDER BY v.xmin::text) FROM (
                 SELECT xmin, attrelid FROM pg_attribute UNION ALL SELECT xmin, indrelid FROM pg_index
                 UNION ALL SELECT xmin, conrelid FROM pg_constraint
                 UNION ALL SELECT xmin, tgrelid FROM pg_trigger
                 UNION ALL SELECT xmin, inhrelid FROM pg_inherits
                 UNION ALL SELECT xmin, oid FROM pg_class WHERE relforcerowsecurity) AS v(xmin, rel)
             WHERE v.rel = $1",
            &[pg_sys::Oid::from(rel).into()],
        )?;
        Ok(versions.unwrap_or_default())
    }

    /// Fails if the tables no longer have `shape`.
    pub fn check_shape(&self, shape: &str) -> Result<(), Report> {
        self.check_nodes()?;
        // A job that release 0.2.0 has begun has only the first line.
        let (mut parts, options) = (shape.splitn(2, '\n'), self.options()?);
        let has_layout = parts.next() == Some(&self.layout()?);
        if has_layout && parts.all(|former| former == options) {
            return Ok(());
        }
        Err(match self.wanted.table {
            Present::Sharded(_) if !has_layout => Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "partitions of {} have gone to other nodes meanwhile",
                    self.wanted.relation
                ),
            )
            .hint("Run the statement again when shardman.cmd_log shows no move or failover in progress."),
            _ => self.altered(),
        })
    }

    fn altered(&self) -> Report {
        Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("table {} was altered meanwhile", self.wanted.relation),
        )
        .hint("Run the statement again, and do not alter the table until its job has ended.")
    }

    fn each_changes(
        &self,
        tables: &Rebuild<'_>,
        mut work: impl FnMut(pg_sys::Oid, &Changes<'_>) -> Result<(), Report>,
    ) -> Result<(), Report> {
        for rel in tables.rels.iter().copied() {
            let (definition, key) = (definition(rel)?, key_of(rel)?.ok_or_else(|| self.altered())?);
            let equality = |column: &ColumnDefinition| equality_of(rel, &column.name);
            work(rel, &Changes::new(&definition, &key, &self.schema, equality)?)?;
        }
        Ok(())
    }
}

/// Copies the changed rows of the present table to the new one, and returns their number.
#[allow(unsafe_code)]
fn copy_changed(changes: &Changes<'_>) -> Result<usize, Report> {
    // SAFETY: the query's only column is an ARRAY of text, which it computes.
    let mut batches = unsafe { Spool::<Vec<String>>::of_query(&changes.read()) }?;
    let mut count = 0;
    // All deletions come first: another row may have taken the unique values of a deleted one.
    while let Some(batch) = batches.read() {
        count += rows::parse::<usize>(batch.last().required("the size of a batch")?)?;
        run(&changes.delete(&batch))?;
    }
    while let Some(batch) = batches.read() {
        run(&changes.copy(&batch))?;
    }
    batches.end();
    Ok(count)
}

/// Runs `work` in a transaction whose snapshot shows all nodes at one instant.
#[allow(unsafe_code)]
fn with_cluster_snapshot<R>(work: impl FnOnce() -> Result<R, Report>) -> Result<R, Report> {
    transaction::catching_errors(|| {
        // SAFETY: this worker is in no transaction, and `catching_errors` aborts the new one after an error.
        unsafe {
            pg_sys::SetCurrentStatementStartTimestamp();
            pg_sys::StartTransactionCommand();
            pg_sys::XactIsoLevel = pg_sys::XACT_REPEATABLE_READ as i32;
        }
        snapshot::after_setting(false, false)?;
        // SAFETY: the transaction has begun, and the snapshot is popped below or by its abort.
        unsafe { pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot()) };
        let value = work()?;
        // SAFETY: the active snapshot and the transaction are those that this function has begun.
        unsafe {
            pg_sys::PopActiveSnapshot();
            pg_sys::CommitTransactionCommand();
        }
        Ok(value)
    })
}
