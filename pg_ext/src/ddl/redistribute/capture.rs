//! Captures the changes of tables that are being rebuilt. Triggers on their partitions record them, each on the node of
//! its partition and in the transaction that makes the change, whose coordinator knows nothing of them.

use cluster::jobs::JobId;
use cluster::redistribution::{name_of_changes, schema_of_job, watch, watching_function};
use cluster::sharding::LeafName;
use cluster::{PartitionNumber, TableId};
use pg::relation::qualified_name;
use pg::transaction::in_transaction;
use pg::{Report, syscache};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::relation::find_relation;
use crate::catalog::{ActingAs, queries, registry};
use crate::ddl::common::in_use::changes_in;
use crate::jobs::RunningTask;
use crate::node::log_client::local_metadata;
use crate::schema_change;

/// Limits the wait to create a trigger, since later writers queue behind it.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '100ms'";

/// The columns of a key that identifies the rows of a table, if it has one.
pub fn key_of(rel: pg_sys::Oid) -> Result<Option<Vec<String>>, Report> {
    queries::look_up_pinned::<Vec<String>>(
        "SELECT (SELECT k.columns
                 FROM (SELECT NOT i.indisprimary AS is_other,
                              ARRAY(SELECT a.attname::text
                                    FROM unnest(i.indkey::int2[]) WITH ORDINALITY AS c(number, place)
                                         JOIN pg_attribute AS a ON a.attrelid = i.indrelid
                                              AND a.attnum = c.number
                                    WHERE c.place <= i.indnkeyatts) AS columns
                       FROM pg_index AS i
                       WHERE i.indrelid = $1 AND i.indisunique AND i.indimmediate
                         AND i.indpred IS NULL AND i.indexprs IS NULL) AS k
                 WHERE NOT EXISTS (SELECT FROM pg_attribute AS a
                                   WHERE a.attrelid = $1 AND NOT a.attnotnull
                                     AND a.attname::text = ANY (k.columns))
                 ORDER BY k.is_other, cardinality(k.columns), k.columns LIMIT 1)",
        &[rel.into()],
    )
}

/// A partition of this node whose changes are not recorded yet.
struct Unwatched {
    name: String,
    /// The trigger's arguments.
    arguments: Vec<u32>,
}

/// Starts to capture the changes of this node's partitions. Earlier writers have ended when it returns.
pub fn watch_here(tasking: &RunningTask) -> Result<String, Report> {
    // A node that has restarted may get the task before it has created the job's tables.
    let decided = local_metadata()?.ddl().tail();
    in_transaction(|| schema_change::wait_for(decided, true))?;
    let schema = schema_of_job(tasking.job.id);
    let alone = |work: &dyn Fn() -> Result<(), Report>| {
        in_transaction(|| {
            let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
            work()
        })
    };
    alone(&|| Ok(watching_function(&schema).iter().try_for_each(|sql| Spi::run(sql))?))?;
    let unwatched = in_transaction(|| unwatched(tasking.job.id))?;
    for (done, partition) in unwatched.iter().enumerate() {
        tasking.note(|| format!("{done} of {} partitions", unwatched.len()))?;
        alone(&|| {
            Spi::run(LOCK_TIMEOUT)?;
            partition.watch(&schema, "")
        })?;
    }
    Ok(format!("{0} of {0} partitions", unwatched.len()))
}

/// Starts to capture the changes of an ordinary table, in the current transaction.
pub fn watch_ordinary(schema: &str, rel: pg_sys::Oid) -> Result<(), Report> {
    let (_own_work, _acting) = (OwnWork::begin(), ActingAs::owner_of_the_catalogs());
    watching_function(schema).iter().try_for_each(|sql| Spi::run(sql))?;
    let changes = find_relation(schema, &name_of_changes(TableId(0)))?;
    let arguments = [vec![rel.to_u32(), changes.to_u32()], noted_columns(rel, changes)?].concat();
    let all = queries::look_up_pinned::<String>(
        "SELECT string_agg(quote_ident(attname), ', ') FROM pg_attribute
         WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped",
        &[rel.into()],
    )?;
    Unwatched { name: qualified_name(rel), arguments }.watch(schema, &all.unwrap_or_default())
}

impl Unwatched {
    fn watch(&self, schema: &str, guarded: &str) -> Result<(), Report> {
        watch(schema, &self.name, &self.arguments, guarded)
            .iter()
            .try_for_each(|sql| Spi::run(sql))?;
        syscache::invalidate_relation(self.arguments[0].into());
        Ok(())
    }
}

fn unwatched(job: JobId) -> Result<Vec<Unwatched>, Report> {
    let registry = registry()?;
    let mut found = Vec::new();
    for changes in registry.tables() {
        let Some((_, table)) = changes_in(changes).filter(|(of, _)| *of == job) else { continue };
        let Some(table) = registry.table(table) else { continue };
        found.extend(unwatched_of(table.rel, changes.rel)?);
    }
    Ok(found)
}

/// The partitions of a table that lack the trigger, each with the one of the same number that is for its
/// changes.
fn unwatched_of(table: pg_sys::Oid, changes: pg_sys::Oid) -> Result<Vec<Unwatched>, Report> {
    let held = leaves_here(changes)?;
    let columns = noted_columns(table, changes)?;
    let leaves = leaves_here(table)?.into_iter().filter(|leaf| !leaf.is_watched);
    let unwatched = leaves.filter_map(|leaf| {
        let changes = held.iter().find(|it| it.number == leaf.number)?;
        let arguments = [leaf.rel.to_u32(), changes.rel.to_u32()];
        let arguments = arguments.into_iter().chain(columns.iter().copied()).collect();
        Some(Unwatched { name: qualified_name(leaf.rel), arguments })
    });
    Ok(unwatched.collect())
}

/// The columns of the table of changes, by their numbers in `table`.
fn noted_columns(table: pg_sys::Oid, changes: pg_sys::Oid) -> Result<Vec<u32>, Report> {
    let columns = pg::query::get_one::<Vec<i32>>(
        "SELECT array_agg(t.attnum::int4 ORDER BY c.attnum)
         FROM pg_attribute AS c JOIN pg_attribute AS t ON t.attname = c.attname
         WHERE c.attrelid = $1 AND c.attnum > 0::int2 AND t.attrelid = $2",
        &[changes.into(), table.into()],
    )?;
    Ok(columns.unwrap_or_default().into_iter().map(i32::cast_unsigned).collect())
}

/// A partition on this node, or a range of one.
struct Leaf {
    rel: pg_sys::Oid,
    number: PartitionNumber,
    is_watched: bool,
}

fn leaves_here(table: pg_sys::Oid) -> Result<Vec<Leaf>, Report> {
    let found = pg::query::select::<(pg_sys::Oid, String, bool)>(
        "SELECT c.oid, c.relname::text,
                    EXISTS (SELECT FROM pg_trigger AS g
                            WHERE g.tgrelid = c.oid AND g.tgname = 'shardman_changed')
             FROM pg_partition_tree($1) AS i
                  JOIN pg_class AS c ON c.oid = i.relid
             WHERE c.relkind = 'r' ORDER BY c.oid",
        &[table.into()],
    )?;
    let leaves = found.into_iter().filter_map(|(rel, name, is_watched)| {
        Some(Leaf { rel, number: LeafName::parse_any(&name)?.0.partition, is_watched })
    });
    Ok(leaves.collect())
}
