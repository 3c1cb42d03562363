//! `shardman.verify()`: compares what must be equal, while the tables are in use.
//!
//! `checks` says what is compared for a table, `comparison` reads two sets of rows until their
//! differences are certain, and `nodes` takes each request to its node and answers it there. The
//! decisions and the queries are in `cluster::verification`.

mod checks;
mod comparison;
mod nodes;
mod replicated;

use cluster::verification::TABLES;
use pg::guc::with_settings;
use pg::relation::printed_name;
use pg::{OrRaise, Report, transaction};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::catalog::registry;
use checks::Finding;
use nodes::{Nodes, Role, field};

#[pg_extern(sql = false)]
// pgrx reads the columns from this signature, and takes no alias for them.
#[allow(clippy::type_complexity)]
fn verify(
    rel: Option<Oid>,
    effort: Option<f64>,
) -> TableIterator<
    'static,
    (
        name!(check, &'static str),
        name!(rel, Oid),
        name!(node_id, Option<i32>),
        name!(difference, String),
        name!(repair, String),
    ),
> {
    let row = |Finding { check, rel, node, difference, repair }| {
        (check, rel, node.map(|node: cluster::NodeId| node.0 as i32), difference, repair)
    };
    let findings = with_settings(&[("shardman.fan_out", "allow")], || findings(rel, effort));
    TableIterator::new(findings.or_raise().into_iter().map(row))
}

fn findings(rel: Option<Oid>, effort: Option<f64>) -> Result<Vec<Finding>, Report> {
    nodes::check_caller()?;
    check_isolation()?;
    let nodes = Nodes::all(checked_effort(effort)?)?;
    let tables = match rel {
        Some(rel) => vec![checked_table(rel)?],
        None => {
            let rows = nodes.query(nodes.this_node(), Role::Caller, TABLES)?;
            rows.iter().map(|row| field::<u32>(row, 0).map(Oid::from)).collect::<Result<_, _>>()?
        }
    };
    let mut findings = Vec::new();
    for (done, rel) in tables.iter().enumerate() {
        let progress = |check: &str| {
            let (number, all) = (done + 1, tables.len());
            notice!("verifying table {} ({number} of {all}): {check}", printed_name(*rel));
        };
        findings.extend(checks::run(&nodes, *rel, &progress)?);
    }
    Ok(findings)
}

/// Requires READ COMMITTED: rows that differ are read again, which needs a new snapshot.
fn check_isolation() -> Result<(), Report> {
    if transaction::isolation() < pg_sys::XACT_REPEATABLE_READ {
        return Ok(());
    }
    Err(Report::not_supported("cannot verify tables under REPEATABLE READ or SERIALIZABLE")
        .detail("Replicas get changes later than their partitions, so no snapshot has both alike.")
        .hint("Call it after BEGIN ISOLATION LEVEL READ COMMITTED, or use shardmanctl verify."))
}

fn checked_effort(effort: Option<f64>) -> Result<f64, Report> {
    effort.filter(|effort| (0.01..=1.0).contains(effort)).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "effort must be between 0.01 and 1",
        )
        .detail("It is the share of the time in which verification reads rows.")
    })
}

fn checked_table(rel: Oid) -> Result<Oid, Report> {
    registry()?.managed_id(rel).map(|_| rel).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{} is neither a sharded nor a replicated table", printed_name(rel)),
        )
        .hint("Look at shardman.sharded_tables and shardman.global_tables.")
    })
}
