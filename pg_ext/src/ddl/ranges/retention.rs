//! Retention rules, which create and drop ranges automatically.
//!
//! `shardman.subparts_due()` says what is due at a time. One node has a worker do it, each range in a
//! transaction of its own.

use std::time::Instant;

use cluster::NodeId;
use cluster::ddl::SubpartChange;
use cluster::metadata::{Metadata, NodeState};
use cluster::sharding::{Retention, SecondLevel};
use pg::functions::not_null;
use pg::relation::printed_name;
use pg::rows::{self, Required};
use pg::transaction::in_transaction;
use pg::{OrRaise, Report};
use pgrx::datum::Interval;
use pgrx::prelude::*;

use super::change::{apply_everywhere, begin, create, remove};
use crate::catalog::database::is_upgraded;
use crate::node::worker::{self, LastError};
use crate::timeouts::RETENTION_CHECK_INTERVAL;

/// The retention worker's `backend_type` in `pg_stat_activity`.
const TYPE: &str = "shardman retention worker";

/// The most ranges that a rule may create ahead of the current one.
const MOST_AHEAD: i32 = 1000;
/// The shortest step of a rule, in microseconds.
const SHORTEST_MICROS: i64 = 1_000_000;
/// Limits the worker's wait for a lock, since other sessions queue behind it.
const SET_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '5s'";

#[pg_extern(sql = false)]
fn retention(
    relid: Option<pg_sys::Oid>,
    step: Option<Interval>,
    ahead: Option<i32>,
    keep: Option<Interval>,
) {
    let relid = not_null(relid, "the table").or_raise();
    let set = || {
        let (table, level) = begin(relid)?;
        let rule =
            step.map(|step| rule(relid, &level, step, ahead.unwrap_or(0), keep)).transpose()?;
        apply_everywhere(table, SubpartChange::Retain(rule))?;
        // A rule that cannot be followed from the table's last range raises its error here.
        due_of(relid).map(drop)
    };
    set().or_raise();
}

fn rule(
    rel: pg_sys::Oid,
    level: &SecondLevel,
    step: Interval,
    ahead: i32,
    keep: Option<Interval>,
) -> Result<Retention, Report> {
    let refused = |detail: String| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("invalid rule for the subpartitions of {}", printed_name(rel)),
        )
        .detail(detail)
    };
    if level.is_list {
        return Err(refused("The table is partitioned by lists.".to_owned()));
    }
    let wrong = Spi::get_one_with_args::<String>(
        "SELECT CASE
                WHEN a.atttypid OPERATOR(pg_catalog.<>) ALL ('{date,timestamp,timestamptz}'::pg_catalog.regtype[])
                    THEN 'Column \"' || a.attname || '\" has no time.'
                WHEN $3 OPERATOR(pg_catalog.<=) '0'::pg_catalog.interval THEN 'A range cannot end before it begins.'
                WHEN $4 OPERATOR(pg_catalog.<) '0'::pg_catalog.interval THEN 'A range cannot be dropped before it ends.'
                WHEN a.atttypid OPERATOR(pg_catalog.=) 'date'::pg_catalog.regtype
                     AND pg_catalog.date_trunc('day', $3) OPERATOR(pg_catalog.<>) $3 THEN 'Ranges of dates are whole days.' END
         FROM pg_catalog.pg_attribute AS a
         WHERE a.attrelid OPERATOR(pg_catalog.=) $1 AND a.attname OPERATOR(pg_catalog.=) $2::pg_catalog.name",
        &[rel.into(), level.column.as_str().into(), step.into(), keep.into()],
    )?;
    if let Some(wrong) = wrong {
        return Err(refused(wrong));
    }
    // Months and days differ in length, so such a step may not advance.
    if step.months() < 0 || step.days() < 0 || step.micros() < 0 {
        return Err(refused("No part of a step can be negative.".to_owned()));
    }
    if step.months() == 0 && step.days() == 0 && step.micros() < SHORTEST_MICROS {
        return Err(refused("A step is at least a second.".to_owned()));
    }
    let ahead = u32::try_from(ahead).ok().filter(|_| ahead <= MOST_AHEAD);
    let ahead = ahead.ok_or_else(|| refused(format!("There can be 0 to {MOST_AHEAD} ahead.")))?;
    if let Some(last) =
        level.attached().find(|subpart| subpart.bound.range().is_some_and(|it| it.upper.is_none()))
    {
        return Err(refused(format!("Subpartition {} has no end.", last.number)));
    }
    let print = |interval: Interval| {
        Spi::get_one_with_args::<String>("SELECT shardman.print_bound($1)", &[interval.into()])
    };
    let keep = keep.map(print).transpose()?.flatten();
    Ok(Retention { step: print(step)?.required("the text of a step")?, ahead, keep })
}

/// Periodically starts a worker that creates and drops the ranges that are due.
#[derive(Default)]
pub struct Reconciler {
    checked: Option<Instant>,
    worker: worker::Workers<()>,
    last_error: LastError,
}

impl Reconciler {
    /// Starts the worker if a range is due and this is the first active node. Called outside of transactions.
    pub fn look(&mut self, metadata: &Metadata, me: NodeId) {
        self.worker.reap();
        let is_working = !self.worker.is_empty();
        if is_working
            || self.checked.is_some_and(|checked| checked.elapsed() < RETENTION_CHECK_INTERVAL)
        {
            return;
        }
        self.checked = Some(Instant::now());
        let mut active = metadata.nodes().filter(|node| node.state == NodeState::Active);
        if active.next().map(|node| node.id) != Some(me) {
            return;
        }
        let (due, outcome) = due();
        self.last_error.note("could not look for subpartitions", outcome);
        if !due.is_empty() {
            // Without a free worker it is tried again next time.
            self.worker.start((), |()| worker::Launch::single(TYPE, "shardman_retention_main"));
        }
    }
}

/// A range that is due to be created or dropped.
#[derive(PartialEq)]
struct Due {
    rel: pg_sys::Oid,
    is_new: bool,
    number: i32,
    bounds: Vec<Option<String>>,
}

pg::worker_main!(shardman_retention_main, worker::run_dynamic(apply_retention));

#[allow(unsafe_code)]
fn apply_retention(_argument: &str) {
    let (all, outcome) = due();
    if let Err(report) = outcome {
        log!("shardman: could not look for subpartitions that are due: {}", report.message);
    }
    for due in all {
        let Due { rel, is_new, number, .. } = due;
        let done = in_transaction(|| {
            Spi::run(SET_LOCK_TIMEOUT)?;
            if is_new {
                return create(rel, number, &due.bounds);
            }
            begin(rel)?;
            // That may have waited for a change of the rule or of the range.
            // SAFETY: replaces the snapshot that `in_transaction` has pushed and will pop.
            unsafe {
                pg_sys::PopActiveSnapshot();
                pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
            }
            if due_of(rel)?.contains(&due) { remove(rel, number) } else { Ok(()) }
        });
        if let Err(report) = done {
            let what = if is_new { "create" } else { "drop" };
            warning!("shardman: could not {what} subpartition {number}: {}", report.message);
        }
    }
}

/// What is due, and the first error. Each table has a transaction of its own, so that one whose
/// rule cannot be followed does not hold up the others.
fn due() -> (Vec<Due>, Result<(), Report>) {
    let tables = match in_transaction(tables_with_rules) {
        Ok(tables) => tables,
        Err(report) => return (Vec::new(), Err(report)),
    };
    let (mut all, mut outcome) = (Vec::new(), Ok(()));
    for rel in tables {
        outcome = outcome.and(in_transaction(|| due_of(rel)).map(|due| all.extend(due)));
    }
    (all, outcome)
}

fn tables_with_rules() -> Result<Vec<pg_sys::Oid>, Report> {
    if !is_upgraded() {
        return Ok(Vec::new());
    }
    let tables = "SELECT ARRAY(SELECT rel::pg_catalog.oid FROM shardman.retention ORDER BY 1)";
    rows::select(tables, &[])?.pop().required("the list of tables with retention rules")
}

fn due_of(rel: pg_sys::Oid) -> Result<Vec<Due>, Report> {
    let found = rows::select::<(bool, i32, Option<Vec<Option<String>>>)>(
        "SELECT action OPERATOR(pg_catalog.=) 'create', snum, partition_bound
             FROM shardman.subparts_due($1::pg_catalog.regclass)",
        &[rel.into()],
    )?;
    let due = found.into_iter().map(|(is_new, number, bounds)| {
        Ok(Due { rel, is_new, number, bounds: bounds.required("the pair of bounds of a range")? })
    });
    due.collect()
}
