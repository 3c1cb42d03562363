//! Parts of schema changes that are prepared on this node.

use std::time::Instant;

use cluster::TokenId;
use cluster::txn::Gid;
use pg::Report;
use pg::transaction::in_transaction;
use pg::wait::WaitEvent;
use pgrx::prelude::*;

use crate::catalog::Member;
use crate::node::worker;
use crate::rpc::autonomous::AutonomousConnection;
use crate::rpc::query::RemoteQuery;
use crate::timeouts::{
    DDL_PART_BUSY_TIMEOUT, DDL_PART_GRACE_PERIOD, DDL_PART_POLL_INTERVAL, DDL_PART_RETRY_INTERVAL,
};
use crate::txn::recovery::prepared_here;

/// Commits what is prepared here under a fencing token.
pub fn commit(
    session: &mut Option<AutonomousConnection>,
    own: &Member,
    token: TokenId,
) -> Result<(), Report> {
    for (text, _) in in_transaction(|| prepared_here(&Gid::prefix_under(token)))? {
        commit_part(session, own, &text)?;
    }
    Ok(())
}

/// Runs COMMIT PREPARED. Usually the coordinator is about to do so, and is given time first. This polls, because no event
/// signals that a part has been released.
fn commit_part(
    session: &mut Option<AutonomousConnection>,
    own: &Member,
    gid: &str,
) -> Result<(), Report> {
    let begun = Instant::now();
    while begun.elapsed() < DDL_PART_GRACE_PERIOD {
        if !is_prepared(gid)? {
            return Ok(());
        }
        if !worker::wait(WaitEvent::DdlApply, DDL_PART_POLL_INTERVAL) {
            break;
        }
    }
    loop {
        match open(session, own)?.ask(RemoteQuery::new("COMMIT PREPARED $1", &[&gid])) {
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
