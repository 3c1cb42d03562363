//! CREATE INDEX CONCURRENTLY on a managed table.
//!
//! PostgreSQL refuses it for partitioned tables. So each node builds an index on
//! each of its leaves and replicas, concurrently; then an ordinary CREATE INDEX on the parent,
//! in one transaction on all nodes, finds them and has nothing left to build.
//! That transaction locks out writers for as long as it lasts, a moment, and
//! gives up and tries again where it would have to wait for them.
//!
//! For a replicated table each node builds the whole index on its copy. Then all of
//! them get the name that was asked for, in one transaction.

use std::ffi::CString;
use std::time::Duration;

use cluster::TableId;
use cluster::identifier::{Qualified, quote_identifier};
use cluster::jobs::{IndexBuild, JobId};
use pg::guc::with_settings;
use pg::relation::qualified_name;
use pg::strings::text_of;
use pg::wait::WaitEvent;
use pg::{Report, query, syscache, transaction, wait};
use pgrx::prelude::*;
use serde::{Deserialize, Serialize};

use super::indexes::{Leaf, copy_of, drop_loose_index, leaves_of, loose_indexes_of, replicas_of};
use crate::catalog::{printed, registry};
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, LooseIndex, Next};
use crate::jobs::{self, RunningTask, top_level};
use crate::node::{serving, worker};
use crate::schema_change;
use crate::timeouts::INDEX_BUILD_SERVING_POLL_INTERVAL;

const BUILD: &str = "build";
const DROP: &str = "drop";

/// An index to be built.
pub struct CreateIndex(pub IndexBuild);

/// The job's saved state.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    /// The nodes build on their leaves.
    #[default]
    Building,
    /// The index is being created on the parent.
    Attaching {
        /// The driver's node, on which the OIDs are valid.
        on: u32,
        /// The OIDs of the indexes that the parent had before.
        before: Vec<u32>,
    },
}

impl Kind for CreateIndex {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        match driving.state()? {
            State::Building => {
                driving.wait_for_older_jobs()?;
                if copy_of(self.0.table)?.is_some() {
                    driving.run_on_members(BUILD)?;
                } else {
                    // The last step builds what is missing.
                    driving.run_everywhere(BUILD)?;
                }
                if let Some(copy) = copy_of(self.0.table)? {
                    let (id, owner) = (driving.job().id, driving.job().owner.clone());
                    return transaction::in_transaction(|| {
                        // A node that has joined meanwhile has to build it, too. None joins under this lock.
                        schema_change::lock_ddl()?;
                        driving.wait_for_log(Duration::ZERO)?;
                        if driving.members_without_task().next().is_some() {
                            return Ok(Next::Again);
                        }
                        self.rename_built_index(id, &owner, &copy)
                            .map(|()| Next::Finished(String::new()))
                    });
                }
                let before = transaction::in_transaction(|| self.indexes_of_parent())?;
                let on = driving.job().driver.map_or(0, |node| node.0);
                driving.save(&State::Attaching { on, before })?;
                Ok(Next::Again)
            }
            State::Attaching { on, before } => {
                let here = driving.job().driver.map_or(0, |node| node.0);
                let owner = driving.job().owner.clone();
                transaction::in_transaction(|| {
                    // An earlier attempt may have come as far as its commit.
                    if self.parent_has_index(on == here, &before)? {
                        Ok(())
                    } else {
                        self.attach(&owner)
                    }
                })?;
                Ok(Next::Finished(String::new()))
            }
        }
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.clean_up_everywhere(DROP)?;
        Ok(Next::Finished(String::new()))
    }

    /// The indexes that the job has built and that are not attached to the parent's index.
    fn indexes_left(&self, id: JobId) -> Result<Vec<LooseIndex>, Report> {
        let (suffix, on_copy) = (index_suffix(id), index_name(id, self.0.table, None));
        let is_built = |index: &LooseIndex| match index.is_of_leaf() {
            true => index.name.ends_with(&suffix),
            false => index.name == on_copy,
        };
        Ok(loose_indexes_of(self.0.table)?.into_iter().filter(is_built).collect())
    }

    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        match tasking.what.as_str() {
            BUILD => self.build(tasking),
            DROP => self.drop_built(tasking.job.id),
            _ => Err(tasking.unknown()),
        }
    }
}

impl CreateIndex {
    fn build(&self, tasking: &RunningTask) -> Result<String, Report> {
        let id = tasking.job.id;
        // A node that has just returned may lack the table, or have outdated rows. Canceling the job ends this wait.
        while !serving::is_serving() {
            wait::pause(WaitEvent::Serving, INDEX_BUILD_SERVING_POLL_INTERVAL);
        }
        // A concurrent build has several transactions, so the path is set for the rest of this worker's task.
        if let Some(path) = transaction::in_transaction(printed::search_path)? {
            worker::fix_setting(("search_path", &path));
        }
        let leaves = leaves_of(self.0.table)?;
        let there = loose_indexes_of(self.0.table)?;
        for (done, leaf) in leaves.iter().enumerate() {
            tasking.note(|| format!("{done} of {} partitions", leaves.len()))?;
            self.build_on(id, leaf, &there)?;
        }
        for replica in replicas_of(self.0.table)? {
            // It may be gone by now, or behind. The last step builds what is missing.
            if let Err(report) = self.build_on(id, &replica, &there) {
                log!(
                    "shardman: job {id} has not indexed {}: {}",
                    replica.qualified,
                    report.message
                );
                let name = index_name(id, self.0.table, replica.label.as_deref());
                let left = loose_indexes_of(self.0.table)?;
                left.iter().filter(|index| index.name == name).try_for_each(drop_loose_index)?;
            }
        }
        Ok(format!("{0} of {0} partitions", leaves.len()))
    }

    /// `there` are the indexes that earlier attempts have left.
    fn build_on(&self, id: JobId, leaf: &Leaf, there: &[LooseIndex]) -> Result<(), Report> {
        let name = index_name(id, self.0.table, leaf.label.as_deref());
        match there.iter().find(|index| index.name == name) {
            Some(index) if index.is_valid => return Ok(()),
            // Its build was interrupted: what is left cannot be continued.
            Some(half) => drop_loose_index(half)?,
            None => {}
        }
        let unique = if self.0.is_unique { "UNIQUE " } else { "" };
        top_level::run(&format!(
            "CREATE {unique}INDEX CONCURRENTLY {} ON {} {}",
            quote_identifier(&name),
            leaf.qualified,
            self.0.definition
        ))
        .map_err(|report| self.with_users_name(report, &name))
    }

    /// Replaces in an error the name under which the index was being built.
    fn with_users_name(&self, mut report: Report, built: &str) -> Report {
        let shown = match &self.0.name {
            Some(name) => format!("\"{name}\""),
            None => format!("on table {}", self.0.relation),
        };
        report.message = report.message.replace(&format!("\"{built}\""), &shown);
        report
    }

    fn drop_built(&self, id: JobId) -> Result<String, Report> {
        let built = self.indexes_left(id)?;
        built.iter().try_for_each(drop_loose_index)?;
        Ok(format!("dropped from {} partitions", built.len()))
    }

    /// The last step on a replicated table. Nothing is left to do if an earlier
    /// attempt came as far as its commit.
    #[allow(unsafe_code)]
    fn rename_built_index(&self, id: JobId, owner: &str, copy: &str) -> Result<(), Report> {
        let built = index_name(id, self.0.table, None);
        let found = Spi::get_one_with_args::<String>(
            "SELECT (SELECT pg_catalog.string_agg(a.attname, '_' ORDER BY a.attnum)
                     FROM pg_catalog.pg_index AS i
                          JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.indexrelid
                          JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) c.oid
                     WHERE i.indrelid OPERATOR(pg_catalog.=) pg_catalog.to_regclass($1)
                       AND c.relname OPERATOR(pg_catalog.=) $2)",
            &[copy.into(), built.as_str().into()],
        )?;
        let Some(columns) = found else { return Ok(()) };
        let Some(table) = registry()?.replicated(self.0.table) else { return Ok(()) };
        // SAFETY: all names are C strings that outlive the calls, and the results are copied at once.
        let chosen = unsafe {
            let namespace = pg_sys::get_rel_namespace(table.rel);
            let columns = CString::new(columns).unwrap_or_default();
            let (name, label) = (pg_sys::get_rel_name(table.rel), c"idx".as_ptr());
            text_of(pg_sys::ChooseRelationName(name, columns.as_ptr(), label, namespace, false))
        };
        let name = quote_identifier(self.0.name.as_ref().unwrap_or(&chosen));
        let built = Qualified(&syscache::schema_name_of(table.rel), &built).to_string();
        jobs::run_as(owner, &format!("ALTER INDEX {built} RENAME TO {name}"))
    }

    fn parent(&self) -> Result<pg_sys::Oid, Report> {
        let registry = registry()?;
        registry.table(self.0.table).map(|table| table.rel).ok_or_else(|| {
            Report::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
                format!("table {} was dropped meanwhile", self.0.relation),
            )
            .detail("Another session has dropped the table, or has replaced it by a redistribution or a split.")
            .hint("If the table still exists, repeat the statement.")
        })
    }

    fn indexes_of_parent(&self) -> Result<Vec<u32>, Report> {
        let sql = "SELECT array_agg(indexrelid) FROM pg_index WHERE indrelid = $1";
        let found = query::get_one::<Vec<pg_sys::Oid>>(sql, &[self.parent()?.into()])?;
        Ok(found.unwrap_or_default().into_iter().map(pg_sys::Oid::to_u32).collect())
    }

    /// Whether the parent has the new index. `before` is valid only on the node that recorded it; elsewhere any index
    /// with the same definition counts.
    fn parent_has_index(&self, is_same_node: bool, before: &[u32]) -> Result<bool, Report> {
        let now = self.indexes_of_parent()?;
        for index in now.iter().filter(|index| !is_same_node || !before.contains(index)) {
            let (index, sql) = (pg_sys::Oid::from(*index), "SELECT shardman.describe_index($1)");
            let described = Spi::get_one_with_args::<String>(sql, &[index.into()])?;
            let found = || syscache::relation_name(index);
            let has_name = self.0.name.as_ref().is_none_or(|name| found() == *name);
            let is_same = |it: String| {
                it.starts_with("CREATE UNIQUE ") == self.0.is_unique
                    && it.ends_with(&self.0.definition)
            };
            if has_name && described.is_some_and(is_same) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn attach(&self, owner: &str) -> Result<(), Report> {
        let unique = if self.0.is_unique { "UNIQUE " } else { "" };
        let name = self.0.name.as_deref().map(quote_identifier).unwrap_or_default();
        let table = qualified_name(self.parent()?);
        let definition = &self.0.definition;
        let create = format!("CREATE {unique}INDEX {name} ON {table} {definition}");
        // Unlike other printed definitions, this one is the user's statement, and fires event triggers.
        let path = printed::search_path()?;
        let path = path.as_deref().map(|path| ("search_path", path));
        with_settings(path.as_slice(), || jobs::run_as(owner, &create))
    }
}

fn index_suffix(id: JobId) -> String {
    format!("_job{id}")
}

/// The name under which the job builds the index of a leaf, or of a replicated table.
fn index_name(id: JobId, table: TableId, leaf: Option<&str>) -> String {
    let suffix = index_suffix(id);
    match leaf {
        Some(label) => format!("shard_{label}{suffix}"),
        None => format!("copy_{table}{suffix}"),
    }
}
