//! Statistics of whole sharded tables, for this node's planner.
//!
//! PostgreSQL's autovacuum analyses local partitions, but neither their parent nor remote partitions. So after it has
//! analysed a partition, a worker runs ANALYZE on the table, with samples from all nodes. It does not wait for
//! autovacuum after a load, when a plan without statistics costs most.

use std::time::{Duration, Instant};

use pg::relation::qualified_name;
use pg::{Report, guc, transaction};
use pgrx::prelude::*;

use crate::catalog::own_work::OwnWork;
use crate::catalog::registry;
use crate::node::worker;
use crate::settings;
use crate::timeouts::STATISTICS_CHECK_INTERVAL;

/// The worker's `backend_type` in `pg_stat_activity`.
const TYPE: &str = "shardman statistics worker";

/// The time between two checks is at least so many times as long as a check.
const REST_FACTOR: u32 = 200;

/// Starts a worker when the statistics of sharded tables are outdated.
#[derive(Default)]
pub struct Refresher {
    /// When to check again.
    due: Option<Instant>,
    /// The tables for which the last worker was started.
    tried: Vec<pg_sys::Oid>,
    worker: worker::Workers<()>,
}

impl Refresher {
    /// Checks for outdated statistics. Called outside of transactions.
    pub fn refresh_if_due(&mut self) -> Result<(), Report> {
        let period =
            Duration::from_secs(guc::value_of(c"autovacuum_naptime").parse().unwrap_or(60).min(60));
        let is_on = [c"autovacuum", c"track_counts"].iter().all(|name| guc::value_of(name) == "on");
        let is_due = self.due.is_none_or(|due| Instant::now() >= due);
        self.worker.reap();
        if !is_on || !is_due || !self.worker.is_empty() {
            return Ok(());
        }
        // A failure, here or in the worker, is not repeated at short intervals.
        let start = Instant::now();
        self.due = Some(start + period);
        let tables = transaction::in_transaction(outdated)?;
        if settings::analyze_after_load() && !tables.iter().any(|table| self.tried.contains(table))
        {
            self.due = Some(
                start + (start.elapsed() * REST_FACTOR).max(STATISTICS_CHECK_INTERVAL).min(period),
            );
        }
        self.tried = tables;
        if !self.tried.is_empty() {
            // Without a free worker it is tried again next time.
            self.worker.start((), |()| worker::Launch::single(TYPE, "shardman_statistics_main"));
        }
        Ok(())
    }
}

pg::worker_main!(shardman_statistics_main, worker::run_dynamic(analyze_outdated));

fn analyze_outdated(_argument: &str) {
    let tables = transaction::in_transaction(outdated).unwrap_or_else(|report| {
        log!("shardman: could not look for outdated statistics: {}", report.message);
        Vec::new()
    });
    for table in tables {
        let analysed = transaction::in_transaction(|| {
            let _own_work = OwnWork::begin();
            Ok(Spi::run(&format!("ANALYZE {}", qualified_name(table)))?)
        });
        if let Err(report) = analysed {
            log!("shardman: could not analyse a table: {}", report.message);
        }
    }
}

/// Sharded tables with a local partition that was analysed well after the table, with rebuilt remote partitions, or
/// whose local rows have doubled since they were analysed.
fn outdated() -> Result<Vec<pg_sys::Oid>, Report> {
    let tables: Vec<pg_sys::Oid> = registry()?.tables().iter().map(|table| table.rel).collect();
    if tables.is_empty() {
        return Ok(tables);
    }
    // `pg_partition_tree()` would lock all partitions, and wait for a transaction that changes several tables.
    let found = Spi::get_one_with_args::<Vec<pg_sys::Oid>>(
        "WITH RECURSIVE tree(parent, relid) AS (
             SELECT inhparent, inhrelid FROM pg_catalog.pg_inherits WHERE inhparent OPERATOR(pg_catalog.=) ANY ($1)
             UNION ALL
             SELECT t.parent, i.inhrelid FROM tree AS t
                  JOIN pg_catalog.pg_inherits AS i ON i.inhparent OPERATOR(pg_catalog.=) t.relid)
         SELECT pg_catalog.array_agg(part.parent) FROM (
             SELECT i.parent,
                    pg_catalog.max(GREATEST(
                        pg_catalog.pg_stat_get_last_analyze_time(i.relid),
                        pg_catalog.pg_stat_get_last_autoanalyze_time(i.relid))) AS last,
                    pg_catalog.bool_or(c.relkind OPERATOR(pg_catalog.=) 'f' AND c.reltuples OPERATOR(pg_catalog.<) 0) AS is_new,
                    pg_catalog.sum(LEAST(pg_catalog.pg_stat_get_mod_since_analyze(c.oid),
                                         pg_catalog.pg_stat_get_live_tuples(c.oid) OPERATOR(pg_catalog./) 2)
                                   OPERATOR(pg_catalog.-) GREATEST(c.reltuples, 0))
                        FILTER (WHERE c.relkind OPERATOR(pg_catalog.=) 'r' AND NOT EXISTS (
                            SELECT FROM pg_catalog.pg_options_to_table(c.reloptions)
                            WHERE CASE WHEN option_name OPERATOR(pg_catalog.=) 'autovacuum_enabled' THEN NOT option_value::boolean END)) AS growth
             FROM tree AS i JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.relid
             GROUP BY i.parent) AS part
         WHERE part.last OPERATOR(pg_catalog.>) COALESCE(
                   pg_catalog.pg_stat_get_last_analyze_time(part.parent)
                       OPERATOR(pg_catalog.+) '1 minute'::pg_catalog.interval,
                   '-infinity')
            OR part.is_new AND part.last IS NOT NULL OR $2 AND part.growth OPERATOR(pg_catalog.>) 500",
        &[tables.into(), settings::analyze_after_load().into()],
    )?;
    Ok(found.unwrap_or_default())
}
