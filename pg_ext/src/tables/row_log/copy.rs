//! Rebuilds the tables of a log from another node's rows, as of one position, when the entries that this node needs
//! have been truncated.

use std::collections::BTreeSet;

use cluster::row_log::{RowLogId, RowLogPosition};
use pg::Report;
use pg::relation::owner_name;
use pg::rows::parse;
use pg::transaction::in_transaction;
use pgrx::prelude::*;
use pgrx::spi::quote_literal;

use super::{position, progress, sql};
use crate::catalog::{Member, ReplicatedTable, registry};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::node_session::EFFECTIVE_USER;
use crate::tables::replicated::bring_up_to_date;
use crate::timeouts::ROW_LOG_COPY_TIMEOUT;

/// Whether this node has missed entries that are gone.
pub fn is_due(log: RowLogId) -> Result<bool, Report> {
    let state = sql::local_view()?.logs.into_iter().find(|it| it.id == log);
    Ok(state.is_some_and(|it| it.truncated > progress::position(log)))
}

/// Makes this node's copies equal to another's, and its position with them.
pub fn fetch(log: RowLogId, own: &Member) -> Result<RowLogPosition, Report> {
    let (others, tables) = in_transaction(|| sources_and_tables(log, own))?;
    let mut last = None;
    for member in &others {
        match fetch_from(log, member, &tables) {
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

type Owned = (ReplicatedTable, String);

fn sources_and_tables(log: RowLogId, own: &Member) -> Result<(Vec<Member>, Vec<Owned>), Report> {
    let registry = registry()?;
    let active = registry.members().iter().filter(|it| it.is_active && it.id != own.id);
    let tables = registry.replicated_tables().into_iter().filter(|it| it.log == Some(log));
    let tables = tables.map(|table| (table, owner_name(table.rel))).collect();
    Ok((active.cloned().collect(), tables))
}

/// Copies the tables from one node. Returns `None` if that node is not ahead of this one.
fn fetch_from(
    log: RowLogId,
    member: &Member,
    tables: &[Owned],
) -> Result<Option<RowLogPosition>, Report> {
    let mut session =
        AutonomousConnection::open_member_session_within(member, ROW_LOG_COPY_TIMEOUT)?;
    session.rows("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
    let there = session.value(&format!("SELECT shardman.local_log_position({log})"))?;
    let there = RowLogPosition(parse(&there)?);
    if there <= progress::position(log) {
        return Ok(None);
    }
    check_tables(&mut session, log, tables)?;
    // One transaction: rows and position belong together.
    in_transaction(|| {
        for (table, owner) in tables {
            session.rows(&format!("SET {EFFECTIVE_USER} TO {}", quote_literal(owner)))?;
            bring_up_to_date(&mut session, *table)?;
        }
        position::record(log, there)
    })?;
    progress::advance(log, there);
    session.rows("COMMIT")?;
    Ok(Some(there))
}

/// Images mean something only between tables of the same shape, and a table that is made here later would stay empty.
fn check_tables(
    session: &mut AutonomousConnection,
    log: RowLogId,
    tables: &[Owned],
) -> Result<(), Report> {
    let there = session.column(&format!(
        "SELECT pg_catalog.concat(table_id, ' ', shape) FROM shardman.replicated_table
         WHERE log_id OPERATOR(pg_catalog.=) {log}"
    ))?;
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
