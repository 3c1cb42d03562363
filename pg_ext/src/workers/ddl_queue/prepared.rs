//! Parts of schema changes that are prepared on this node.

use std::time::Instant;

use cluster::TokenId;
use cluster::ddl_log::Fate;
use cluster::txn::Gid;
use pg::Report;
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pgrx::prelude::*;
use raft::{Request, Response};

use crate::catalog::Member;
use crate::node::{log_client, worker};
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::token::unexpected;
use crate::timeouts::{
    DDL_PART_BUSY_TIMEOUT, DDL_PART_GRACE_PERIOD, DDL_PART_POLL_INTERVAL, DDL_PART_RETRY_INTERVAL,
};
use crate::txn::recovery::prepared_here;

/// Rolls back what will never be committed: the log has revoked the DDL lock and nothing was accepted under it. What is
/// committed waits for its turn.
pub fn sweep(session: &mut Option<AutonomousConnection>, own: &Member) -> Result<(), Report> {
    let found = in_transaction(|| prepared_here("sd_"))?;
    let tokens: Vec<TokenId> = found.iter().filter_map(|(_, gid)| gid.token).collect();
    if tokens.is_empty() {
        return Ok(());
    }
    let fates = match log_client::ask(&Request::Fates(tokens))? {
        Response::Fates(fates) => fates,
        other => return Err(unexpected(format!("{other:?}"))),
    };
    for ((text, _), fate) in found.iter().zip(fates) {
        if fate == Fate::Void {
            finish(session, own, "ROLLBACK", text)?;
        }
    }
    Ok(())
}

/// Commits what is prepared here under a fencing token.
pub fn commit(
    session: &mut Option<AutonomousConnection>,
    own: &Member,
    token: TokenId,
) -> Result<(), Report> {
    for (text, _) in in_transaction(|| prepared_here(&Gid::prefix_under(token)))? {
        finish(session, own, "COMMIT", &text)?;
    }
    Ok(())
}

/// Runs COMMIT PREPARED or ROLLBACK PREPARED. Usually the coordinator is about to do so, and is given time first. This
/// polls, because no event signals that a part has been released.
fn finish(
    session: &mut Option<AutonomousConnection>,
    own: &Member,
    verb: &str,
    gid: &str,
) -> Result<(), Report> {
    let (begun, command) = (Instant::now(), format!("{verb} PREPARED $1"));
    while begun.elapsed() < DDL_PART_GRACE_PERIOD {
        if !is_prepared(gid)? {
            return Ok(());
        }
        if !worker::wait(WaitEvent::DdlApply, DDL_PART_POLL_INTERVAL) {
            break;
        }
    }
    loop {
        match open(session, own)?.ask(RemoteQuery::new(&command, &[&gid])) {
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT => {
                return Ok(());
            }
            // This code only means that another session is finishing the part.
            Err(report)
                if report.code == PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE =>
            {
                let again = Instant::now() + DDL_PART_RETRY_INTERVAL;
                while Instant::now() < again {
                    if !is_prepared(gid)? {
                        return Ok(());
                    }
                    if begun.elapsed() > DDL_PART_BUSY_TIMEOUT
                        || !worker::wait(WaitEvent::DdlApply, DDL_PART_POLL_INTERVAL)
                    {
                        return Err(report);
                    }
                }
            }
            other => return other.map(drop),
        }
    }
}

fn is_prepared(gid: &str) -> Result<bool, Report> {
    Ok(in_transaction(|| prepared_here(gid))?.iter().any(|(text, _)| text == gid))
}

/// Opens or reuses a node session with this server itself.
pub fn open<'a>(
    session: &'a mut Option<AutonomousConnection>,
    own: &Member,
) -> Result<&'a mut AutonomousConnection, Report> {
    let kept = match session.take() {
        Some(kept) => kept,
        None => AutonomousConnection::to_member(own, None)?,
    };
    Ok(session.insert(kept))
}
