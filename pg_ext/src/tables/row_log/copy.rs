//! Rebuilds the tables of a log from another node's rows, as of one position, when the entries that this node needs
//! have been truncated, or when its failover has aborted an intent that it may have committed.

use std::collections::BTreeSet;

use cluster::NodeId;
use cluster::metadata::MetadataCommand;
use cluster::row_log::{RowLogCommand, RowLogId, RowLogPosition};
use pg::Report;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use raft::{Request, RowLogView};

use super::{position, progress};
use crate::catalog::Member;
use crate::node::identity::my_identity;
use crate::node::log_client;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::tables::replicated::{OwnedCopy, act_as, bring_up_to_date, copies_and_sources};
use crate::timeouts::ROW_LOG_COPY_TIMEOUT;
use crate::transfer::HAS_NEW_FILE;
use crate::txn::recovery;

/// Whether this node cannot apply the log to its copies as they are.
pub fn is_due(log: RowLogId) -> Result<bool, Report> {
    let me = my_identity()?.node_id;
    Ok(state_of(log)?
        .is_some_and(|it| it.truncated > progress::position(log) || it.overruled_of(me).is_some()))
}

fn state_of(log: RowLogId) -> Result<Option<RowLogView>, Report> {
    Ok(log_client::local_row_logs()?.logs.into_iter().find(|it| it.id == log))
}

/// Whether copies of this node may have rows that its failover has aborted.
pub fn has_overruled_rows(me: NodeId) -> Result<bool, Report> {
    Ok(log_client::local_row_logs()?.logs.iter().any(|it| it.overruled_of(me).is_some()))
}

/// Rebuilds the copies if they may have rows that this node's failover has aborted, and returns whether it did. The
/// node is down until then.
pub fn undo_overruled(log: RowLogId, own: &Member) -> Result<bool, Report> {
    let Some(overruled) = state_of(log)?.and_then(|it| it.overruled_of(own.id)) else {
        return Ok(false);
    };
    // A server that was frozen may still be committing such a transaction.
    if in_transaction(recovery::is_deciding)? {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            "the log waits for the last transactions of this node to end",
        )
        .hint("This is tried again."));
    }
    fetch(log, own, overruled.max(progress::position(log)))?;
    // The commit of the copy has not waited for the disk.
    position::flush();
    let rebuilt = RowLogCommand::NoteRebuilt { node: own.id, log, overruled };
    log_client::propose(MetadataCommand::RowLog(rebuilt))?;
    // Otherwise the next pass could still find the note, and copy again.
    log_client::ask(&Request::Confirm).map(|_| true)
}

/// Makes this node's copies equal to those of another that has reached `least`, and its position with them.
pub fn fetch(log: RowLogId, own: &Member, least: RowLogPosition) -> Result<RowLogPosition, Report> {
    let (tables, others) = in_transaction(|| copies_and_sources(Some(log), own))?;
    let mut last = None;
    for member in &others {
        match fetch_from(log, member, &tables, least) {
            Ok(Some(position)) => return Ok(position),
            Ok(None) => {}
            Err(report) => last = Some(report),
        }
    }
    Err(last.unwrap_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "no other node has the entries of the log that this one has missed",
        )
        .hint("This node tries again by itself. Check in shardman.logs which nodes have applied the entries, and that one of them is reachable.")
    }))
}

/// Copies the tables from one node. Returns `None` if that node has not reached `least`.
fn fetch_from(
    log: RowLogId,
    member: &Member,
    tables: &[OwnedCopy],
    least: RowLogPosition,
) -> Result<Option<RowLogPosition>, Report> {
    let mut session = AutonomousConnection::to_member(member, ROW_LOG_COPY_TIMEOUT)?;
    session.ask("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
    let there = RowLogPosition(session.call("local_log_position", &[&i64::from(log.0)])?.one()?);
    if there < least {
        return Ok(None);
    }
    check_tables(&mut session, log, tables)?;
    // One transaction: rows and position belong together.
    in_transaction(|| {
        for (table, owner) in tables {
            act_as(&mut session, owner)?;
            bring_up_to_date(&mut session, *table)?;
        }
        // Only now are all tables locked there against TRUNCATE.
        check_tables(&mut session, log, tables)?;
        match position::applied(log)? < Some(there) {
            true => position::record(log, there),
            false => Ok(()),
        }
    })?;
    progress::advance(log, there);
    session.ask("COMMIT")?;
    Ok(Some(there))
}

/// Images mean something only between tables of the same shape, and a table that is made here later would stay empty.
fn check_tables(
    session: &mut AutonomousConnection,
    log: RowLogId,
    tables: &[OwnedCopy],
) -> Result<(), Report> {
    let sql = &format!(
        "SELECT pg_catalog.concat(table_id, ' ', shape) FROM shardman.replicated_table, pg_catalog.pg_class AS c
         WHERE log_id OPERATOR(pg_catalog.=) $1 AND c.oid OPERATOR(pg_catalog.=) rel AND ({HAS_NEW_FILE}) IS NOT TRUE"
    );
    let there: Vec<String> = session.ask(RemoteQuery::new(sql, &[&i64::from(log.0)]))?.all()?;
    let here = tables.iter().map(|(table, _)| format!("{} {}", table.table_id, table.shape));
    if BTreeSet::from_iter(there) == here.collect() {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the tables of the log have changed on another node, and not yet here",
    )
    .hint("This node tries again by itself, and catches up once it has applied the schema change."))
}
