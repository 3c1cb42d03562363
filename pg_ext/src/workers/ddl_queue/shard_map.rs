//! Whether this node, which comes back, has the shard map that the others have. No
//! partition moves while a node is down; but a node that comes back from a copy may not
//! know of the last moves.

use std::collections::BTreeSet;

use pg::Report;
use pg::rows::parse_all;
use pg::transaction::in_transaction;
use pgrx::prelude::*;

use crate::catalog::{Member, catalog, read_latest, registry};
use crate::rpc::autonomous::AutonomousConnection;
use crate::timeouts::SHARD_MAP_CHECK_TIMEOUT;

const PLACEMENTS: &str = "SELECT pg_catalog.concat_ws(' ', p.group_id, p.pnum, p.node_id)
    FROM shardman.placement AS p";

/// Fails if this node's shard map differs from that of an active node.
pub fn compare(own: &Member) -> Result<(), Report> {
    let (other, here) = in_transaction(|| {
        let registry = registry()?;
        let mut others = registry.members().iter().filter(|it| it.is_active && it.id != own.id);
        let here = read_latest(catalog(c"placement")?, PLACEMENTS)?;
        Ok((others.next().cloned(), here))
    })?;
    let Some(other) = other else { return Ok(()) };
    let there = AutonomousConnection::open_member_session_within(&other, SHARD_MAP_CHECK_TIMEOUT)?
        .if_recognised(&other)?
        .rows(PLACEMENTS)?;
    let set = |rows| parse_all::<String>(rows).map(BTreeSet::from_iter);
    let (here, there) = (set(&here)?, set(&there)?);
    let differing = here.symmetric_difference(&there).count();
    if differing == 0 {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this node does not know of the last moves of partitions",
    )
    .detail(format!(
        "Its shard map and that of node \"{}\" differ in {differing} entries: its data directory comes from an older copy.",
        other.name
    )))
}
