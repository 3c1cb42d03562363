//! Runs the protocols of `cluster::recovery` on this server, in the current transaction.

use cluster::NodeId;
use cluster::ddl_log::DdlPosition;
use cluster::metadata::{Metadata, MetadataCommand};
use cluster::protocol::block_on;
use cluster::recovery::{self, Tally};
use cluster::txn::{Answer, Gid, Incarnation};
use pg::{Report, query};
use pgrx::prelude::*;

use super::nodes::Sessions;
use super::server::ThisServer;
use crate::catalog::ActingAs;
use crate::node::identity::my_identity_if_any;

/// Runs a pass of recovery, and records for `shardman.in_doubt` what is known of the parts that it cannot decide.
pub fn recover(sessions: &mut Sessions) -> Result<Tally, Report> {
    if my_identity_if_any()?.is_none() {
        return Ok(Tally::default());
    }
    let tally = block_on(recovery::recover(&mut ThisServer::new(sessions)?))?;
    tally.in_doubt.as_deref().map_or(Ok(()), write_notes)?;
    Ok(tally)
}

/// See [`recovery::answer`].
pub fn answer(gid: &Gid) -> Result<Answer, Report> {
    block_on(recovery::answer(&mut ThisServer::new(&mut Sessions::default())?, gid))
}

/// See [`recovery::decided_elsewhere`].
pub fn decided_elsewhere(gid: &Gid, failed: NodeId) -> Result<Option<bool>, Report> {
    block_on(recovery::decided_elsewhere(
        &mut ThisServer::new(&mut Sessions::default())?,
        gid,
        failed,
    ))
}

/// See [`recovery::record_outcome`].
pub fn record_outcome(
    metadata: &Metadata,
    failed: NodeId,
    incarnation: Incarnation,
) -> Result<bool, Report> {
    let mut sessions = Sessions::default();
    block_on(recovery::record_outcome(
        &mut ThisServer::new(&mut sessions)?,
        metadata,
        failed,
        incarnation,
    ))
}

/// See [`recovery::prepare_return`]. Fails while the node cannot return.
pub fn prepare_return(position: DdlPosition) -> Result<MetadataCommand, Report> {
    let mut sessions = Sessions::default();
    if let Some(command) =
        block_on(recovery::prepare_return(&mut ThisServer::new(&mut sessions)?, position))?
    {
        return Ok(command);
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        "this node cannot return before its last transactions have ended",
    )
    .hint("This is tried again."))
}

/// Makes the table hold these notes and no others, writing only what changes.
fn write_notes(notes: &[(Gid, String)]) -> Result<(), Report> {
    let gids: Vec<_> = notes.iter().map(|(gid, _)| gid.to_string()).collect();
    let texts: Vec<_> = notes.iter().map(|(_, known)| known.as_str()).collect();
    let _acting = ActingAs::owner_of_the_catalogs();
    query::update(
        "DELETE FROM shardman.in_doubt_note WHERE gid <> ALL ($1)",
        &[gids.clone().into()],
    )?;
    if notes.is_empty() {
        return Ok(());
    }
    query::update(
        "INSERT INTO shardman.in_doubt_note AS n
         SELECT * FROM ROWS FROM (unnest($1::text[]), unnest($2::text[])) AS w(gid, known)
         ON CONFLICT (gid) DO UPDATE SET known = excluded.known
         WHERE n.known <> excluded.known",
        &[gids.into(), texts.into()],
    )
}
