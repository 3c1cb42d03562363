//! The functions of `shardman.logs`.

use cluster::metadata::{MetadataCommand, Outcome, Refusal};
use cluster::row_log::{
    RowLogAnswer, RowLogCommand, RowLogId, RowLogPosition, RowLogRefusal, Settled,
};
use pg::relation::{printed_name, qualified_name};
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use raft::{Request, Response, RowLogsView};

use super::reads::roll_forward_to;
use super::refusal::{no_majority, refused, unexpected};
use super::{buffer, position, progress};
use crate::catalog::{ActingAs, registry};
use crate::node::{identity, log_client};
use crate::schema_change;

/// The state of all logs, once this node knows what a majority knows.
fn confirmed_view() -> Result<RowLogsView, Report> {
    let confirmed = log_client::try_ask(&Request::Confirm)?;
    confirmed.map_err(|error| no_majority(error, "look at logs"))?;
    log_client::local_row_logs()
}

/// The id of a log that exists.
pub fn id_of(name: &str) -> Result<RowLogId, Report> {
    let find = |view: RowLogsView| {
        view.named(name).map(|log| log.id).filter(|id| !buffer::removals().contains(id))
    };
    if let Some(id) = find(log_client::local_row_logs()?) {
        return Ok(id);
    }
    find(confirmed_view()?).ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
            format!("log \"{name}\" does not exist"),
        )
        .hint("shardman.add_log() makes a log; shardman.logs shows them.")
    })
}

#[pg_extern(sql = false)]
fn add_log(name: &str) {
    add(name).or_raise()
}

fn add(name: &str) -> Result<(), Report> {
    identity::my_identity()?;
    if name.is_empty() || name.len() > 63 {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_NAME,
            "the name of a log has 1 to 63 bytes",
        )
        .hint("Choose a name of that length."));
    }
    if log_client::local_row_logs()?.named(name).is_some_and(|log| buffer::cancel_removal(log.id)) {
        return Ok(());
    }
    // A repeated proposal takes an existing log for its own, so only a free name is proposed.
    if confirmed_view()?.named(name).is_some() {
        return Err(refused(RowLogRefusal::NameTaken { name: name.to_owned() }));
    }
    propose(RowLogCommand::Add { name: name.to_owned() })?;
    // Make sure that the next statement on this node finds the log.
    confirmed_view().map(drop)
}

#[pg_extern(sql = false)]
fn remove_log(name: &str) {
    remove(name).or_raise()
}

fn remove(name: &str) -> Result<(), Report> {
    let log = id_of(name)?;
    schema_change::lock_ddl()?;
    let mut tables = registry()?.replicated_tables().into_iter();
    if let Some(table) = tables.find(|table| table.log == Some(log)) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            format!("cannot remove log \"{name}\""),
        )
        .detail(format!("It carries the changes of table {}.", printed_name(table.rel)))
        .hint("Drop the table, or turn it into a local one with shardman.unreplicate_table()."));
    }
    if schema_change::prepared_under().is_some() {
        // A rollback may bring a table of the log back.
        buffer::postpone_removal(log);
        return Ok(());
    }
    propose(RowLogCommand::Remove { log }).map(drop)
}

/// Removes the logs whose removal has waited for the commit.
pub fn remove_postponed() -> Result<(), Report> {
    buffer::removals()
        .into_iter()
        .try_for_each(|log| propose(RowLogCommand::Remove { log }).map(drop))
}

fn propose(command: RowLogCommand) -> Result<Option<RowLogAnswer>, Report> {
    match outcome_of(command, "change the logs of the cluster")? {
        Outcome::Applied => Ok(None),
        Outcome::RowLog(answer) => Ok(Some(answer)),
        Outcome::Refused(Refusal::RowLog(refusal)) => Err(refused(refusal)),
        other => Err(unexpected(other)),
    }
}

/// Proposes a command. Without a majority, the error says that this node could not do `what`.
pub fn outcome_of(command: RowLogCommand, what: &str) -> Result<Outcome, Report> {
    let answer = log_client::try_ask(&Request::Propose(MetadataCommand::RowLog(command)))?;
    match answer.map_err(|error| no_majority(error, what))? {
        Response::Proposed { outcome, .. } => Ok(outcome),
        other => Err(unexpected(other)),
    }
}

/// All logs in JSON.
#[pg_extern(sql = false)]
fn log_states() -> pgrx::JsonB {
    states().or_raise()
}

fn states() -> Result<pgrx::JsonB, Report> {
    if identity::my_identity_if_any()?.is_none() {
        return Ok(pgrx::JsonB(serde_json::json!([])));
    }
    let me = identity::my_identity()?.node_id;
    let logs = log_client::local_row_logs()?.logs.into_iter().map(|log| {
        let mut applied: std::collections::BTreeMap<String, u64> =
            log.applied.iter().map(|(node, at)| (node.to_string(), at.0)).collect();
        // Nodes report their positions periodically, but this node's own is known exactly.
        applied.insert(me.to_string(), progress::position(log.id).0);
        let errors = log.errors.iter().map(|(node, why)| format!("node {node}: {why}"));
        let errors: Vec<_> = errors.collect();
        serde_json::json!({
            "log_id": log.id,
            "name": log.name,
            "last_position": log.tail,
            "truncated": log.truncated,
            "applied": applied,
            "last_error": (!errors.is_empty()).then(|| errors.join("; ")),
        })
    });
    Ok(pgrx::JsonB(serde_json::Value::from_iter(logs)))
}

/// One entry in JSON; none if there is none, or none any more.
#[pg_extern(sql = false)]
fn read_log(name: &str, position: i64) -> Option<pgrx::JsonB> {
    read(name, position).or_raise()
}

fn read(name: &str, position: i64) -> Result<Option<pgrx::JsonB>, Report> {
    let log = id_of(name)?;
    let wanted = RowLogPosition(u64::try_from(position).unwrap_or_default());
    log_client::try_ask(&Request::Confirm)?.map_err(|error| no_majority(error, "read a log"))?;
    let request = Request::RowEntries { log, after: wanted.previous(), limit_ms: 0 };
    let entries = match log_client::ask(&request)? {
        Response::RowEntries { entries, .. } => entries,
        other => return Err(unexpected(other)),
    };
    let Some((_, accepted)) = entries.into_iter().find(|(at, _)| *at == wanted) else {
        return Ok(None);
    };
    let registry = registry()?;
    let mut changes = Vec::new();
    for (table, bytes) in buffer::pieces(&accepted.part.changes.0)? {
        let rel = registry.managed_rel(table);
        changes.push(serde_json::json!({
            "table": rel.map(qualified_name),
            "table_id": table,
            "bytes": bytes.len(),
            "kind": bytes.first().map(|code| char::from(*code).to_string()),
        }));
    }
    let state = match accepted.settled {
        Settled::Pending => "pending",
        Settled::Committed => "committed",
        Settled::Aborted => "aborted",
    };
    Ok(Some(pgrx::JsonB(serde_json::json!({
        "node": accepted.transaction.coordinator,
        "xid": accepted.transaction.xid,
        "state": state,
        "changes": changes,
    }))))
}

/// Waits until this node has applied a log up to an entry, or to the last one if there are fewer.
#[pg_extern(sql = false)]
fn apply_log(name: &str, position: i64) -> i64 {
    let log = id_of(name).or_raise();
    let wanted = RowLogPosition(u64::try_from(position).unwrap_or_default());
    roll_forward_to(log, wanted).or_raise().0 as i64
}

/// What the position of a log is on this node, as the statement's snapshot sees
/// it: for a node that copies its tables.
#[pg_extern(sql = false)]
fn local_log_position(log: i32) -> i64 {
    position::seen(RowLogId(log as u32)).or_raise().0 as i64
}

/// Refuses a table that a log cannot carry: a foreign key to or from a table that
/// is not of the same log, or one whose values do not hash alike on both sides.
pub fn check_table(rel: pg_sys::Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let constraint = pg::query::get_one::<String>(
        "SELECT min(k.conname::text) FROM pg_constraint AS k
         WHERE k.contype = 'f'
           AND (k.conrelid = $1 OR k.confrelid = $1)
           AND (NOT EXISTS (
                    SELECT FROM shardman.replicated_table AS own
                         JOIN shardman.replicated_table AS other ON other.log_id = own.log_id
                    WHERE own.rel = k.conrelid AND other.rel = k.confrelid)
                OR EXISTS (
                    SELECT FROM ROWS FROM (unnest(k.conkey), unnest(k.confkey)) AS pair(own, other)
                         JOIN pg_attribute AS own
                              ON own.attrelid = k.conrelid AND own.attnum = pair.own
                         JOIN pg_attribute AS other
                              ON other.attrelid = k.confrelid AND other.attnum = pair.other
                    WHERE own.atttypid <> other.atttypid
                       OR EXISTS (SELECT FROM pg_collation AS c
                                  WHERE c.oid = ANY (ARRAY[own.attcollation, other.attcollation])
                                    AND NOT c.collisdeterministic)))",
        &[rel.into()],
    )?;
    constraint.map_or(Ok(()), |constraint| Err(no_foreign_key(rel, &constraint)))
}

fn no_foreign_key(rel: pg_sys::Oid, constraint: &str) -> Report {
    Report::not_supported(format!("table {} has a log and cannot have foreign key \"{constraint}\"", printed_name(rel)),
    )
    .detail("Both tables must have the same log, and the columns the same types without nondeterministic collations: otherwise a node would not see that another has taken away what a row refers to.")
    .hint("Create both tables with the same log, or both WITH (replicated) alone.")
}
