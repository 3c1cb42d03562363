//! Applies one schema change of the metadata log.

use cluster::ddl::{CarriedStatement, NodeCommand};
use cluster::ddl_log::{DDL_FORMAT, DdlCommand, DdlEntry, DdlPosition};
use cluster::metadata::MetadataCommand;
use cluster::{NodeId, TokenId};
use pg::transaction::in_transaction;
use pg::{Report, query};
use pgrx::prelude::*;

use super::pass::propose;
use super::prepared;
use crate::catalog::{ActingAs, Member};
use crate::node::serving::{self, Serving};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::node_session::{APPLY, EFFECTIVE_USER};
use crate::rpc::peers;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::applied;
use crate::txn::sync_commit::wait;

/// Applies an entry unless that was done already, and records its position in the same transaction.
pub fn run(
    session: &mut Option<AutonomousConnection>,
    own: &Member,
    position: DdlPosition,
    entry: &DdlEntry,
) -> Result<(), Report> {
    check(entry)?;
    let token = entry.token;
    prepared::commit(session, own, token)?;
    let is_done = in_transaction(|| {
        let is_done = applied::has_marker(token)?;
        if is_done {
            applied::claim(token, position)?;
        }
        Ok(is_done)
    })?;
    if is_done {
        return Ok(());
    }
    // A node that a change has left out must not serve the old schema while the change waits for a connection or a lock.
    let session = prepared::open(session, own).inspect_err(|_| serving::set(Serving::Behind))?;
    let pin = peers::statement(&NodeCommand::PinTime { now: entry.now })?;
    let claim = format!("SELECT shardman.claim_schema_change({token}, {position})");
    // The claim waits for the coordinator's transaction, if that is still running on this node.
    if session.ask(format!("BEGIN; {pin}; {claim}").as_str())?.one()? {
        serving::set(Serving::Behind);
        for step in &entry.steps {
            let set_user = format!("SET {EFFECTIVE_USER} TO $1, $2");
            session.ask(RemoteQuery::new(&set_user, &[&step.user, &step.search_path]))?;
            let apply = RemoteQuery::new(&format!("SET {APPLY} TO $1"), &[&step.command]).text();
            match serde_json::from_str(&step.command) {
                Ok(NodeCommand::Carry(carried)) if carried.table.is_none() => {
                    run_or_skip(session, &apply, &carried)?;
                }
                Ok(NodeCommand::Provide { objects, .. }) => {
                    let decided = NodeCommand::Provide { objects, is_decided: true };
                    session.ask(peers::statement(&decided)?.as_str())?;
                }
                _ => drop(session.ask(apply.as_str())?),
            }
        }
    }
    session.ask("COMMIT").map(drop)
}

/// Runs a change of an unmanaged object, or skips it if this node lacks the object.
fn run_or_skip(
    session: &mut AutonomousConnection,
    sql: &str,
    carried: &CarriedStatement,
) -> Result<(), Report> {
    session.ask("SAVEPOINT step")?;
    let Err(report) = session.ask(sql) else {
        return session.ask("RELEASE SAVEPOINT step").map(drop);
    };
    if !carried.may_be_left_out(pg::SqlState::from_packed(report.code as i32).as_str()) {
        return Err(report);
    }
    session.ask("ROLLBACK TO SAVEPOINT step")?;
    let (message, statement) = (&report.message, &carried.statement);
    warning!(
        "shardman: a change that was made while this node was away is left out here: {message}: {statement}"
    );
    Ok(())
}

fn check(entry: &DdlEntry) -> Result<(), Report> {
    if entry.format != DDL_FORMAT {
        return Err(Report::not_supported(
            "a schema change was written by another version of shardman",
        )
        .detail(format!("It has format {}; this node reads {DDL_FORMAT}.", entry.format))
        .hint("All nodes must run the same version of shardman."));
    }
    if !entry.is_intact() {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            "a schema change in the metadata log is damaged",
        )
        .hint("Check that all nodes run compatible versions of shardman."));
    }
    Ok(())
}

/// Reports to the log the outcome of this node's transaction that has left an intent. Waits if it is still running.
pub fn settle(token: TokenId, me: NodeId) -> Result<(), Report> {
    let is_committed = in_transaction(|| applied::was_committed(token))?;
    if is_committed {
        wait::check_followers_flushed()?;
    }
    propose(MetadataCommand::Ddl(DdlCommand::Settle { token, by: me, is_committed }))
}

/// Records in `shardman.ddl_failure` why the queue is stuck. Earlier entries have been applied, even if they once failed.
pub fn record_failure(position: DdlPosition, report: &Report) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let message = match &report.detail {
        Some(detail) => format!("{}: {detail}", report.message),
        None => report.message.clone(),
    };
    query::update(
        "WITH applied AS (DELETE FROM shardman.ddl_failure WHERE log_position < $1)
         INSERT INTO shardman.ddl_failure VALUES ($1, now(), $2)
         ON CONFLICT (log_position) DO UPDATE
             SET failed_at = excluded.failed_at, message = excluded.message",
        &[(position.0 as i64).into(), message.into()],
    )
}

/// Clears the recorded failure, if there is one.
pub fn clear_failure() -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    // A commit with a transaction id may wait for this node's followers.
    if query::select::<i64>("SELECT log_position FROM shardman.ddl_failure", &[])?.is_empty() {
        return Ok(());
    }
    query::update("DELETE FROM shardman.ddl_failure", &[])
}
