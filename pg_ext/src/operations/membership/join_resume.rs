//! Resuming an interrupted join. Schema changes do not reach a node that is joining, so the tables that it got the
//! first time may be out of date.

use std::collections::{BTreeMap, BTreeSet};

use cluster::NodeId;
use pg::Report;
use pgrx::prelude::*;

use super::join_objects::read_objects;
use crate::catalog::ActingAs;
use crate::rpc::autonomous::AutonomousConnection;

const OBJECTS: &str = "SELECT shardman.local_schema()::text";

/// Whether an earlier attempt has made tables on the newcomer.
pub fn has_tables(newcomer: &mut AutonomousConnection) -> Result<bool, Report> {
    let any = "SELECT EXISTS (SELECT FROM shardman.sharded_table) OR EXISTS (SELECT FROM shardman.replicated_table)";
    newcomer.ask(any)?.one()
}

/// Refuses a newcomer whose managed schema is not this node's.
pub fn check_schema(newcomer: &mut AutonomousConnection, node: NodeId) -> Result<(), Report> {
    let theirs = objects(newcomer.ask(OBJECTS)?.one()?)?;
    let _acting = ActingAs::owner_of_the_catalogs();
    let ours = objects(Spi::get_one(OBJECTS)?)?;
    let Some((name, _)) = ours.symmetric_difference(&theirs).next() else { return Ok(()) };
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("node {node} has missed a schema change since it began to join"),
    )
    .detail(format!("The nodes differ in {name}. A move or a failover changes the schema, too.")))
}

/// Adds a hint on how to start over to the error of a resumed join.
pub fn with_restart_hint(report: Report, node: NodeId) -> Report {
    if report.code == PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE {
        return report;
    }
    let first = report.hint.as_ref().map_or(String::new(), |hint| format!("{hint} "));
    report.replace_hint(&format!(
        "{first}If the schema has changed since the first attempt, start over: call shardman.rm_node({node}) here, shardman.leave_cluster(drop_tables => true) there, then shardman.add_node()."
    ))
}

fn objects(json: Option<String>) -> Result<BTreeSet<(String, Option<String>)>, Report> {
    read_objects::<BTreeMap<_, _>>(json.as_deref().unwrap_or("{}")).map(BTreeSet::from_iter)
}
