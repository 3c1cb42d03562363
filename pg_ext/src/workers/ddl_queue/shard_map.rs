//! Whether this node, which comes back, has the shard map that the others have. No
//! partition moves while a node is down; but a node that comes back from a copy may not
//! know of the last moves.

use std::collections::BTreeSet;

use pg::Report;
use pg::rows::parse_all;
use pg::transaction::in_transaction;
use pgrx::prelude::*;

use crate::catalog::{Member, catalog, queries, registry};
use crate::rpc::autonomous::AutonomousConnection;
use crate::timeouts::SHARD_MAP_CHECK_TIMEOUT;

const PLACEMENTS: &str = "SELECT pg_catalog.concat_ws(' ', p.group_id, p.pnum, p.node_id)
    FROM shardman.placement AS p";

/// Fails if this node's shard map differs from that of an active node.
pub fn compare(own: &Member) -> Result<(), Report> {
    let (other, here) = in_transaction(|| {
        let registry = registry()?;
        let mut others = registry.members().iter().filter(|it| it.is_active && it.id != own.id);
        let here = queries::read_latest_uncached(catalog(c"placement")?, PLACEMENTS)?;
        Ok((others.next().cloned(), here))
    })?;
    let Some(other) = other else { return Ok(()) };
    let there = AutonomousConnection::to_member(&other, SHARD_MAP_CHECK_TIMEOUT)?
        .if_recognised(&other)?
        .ask(PLACEMENTS)?;
    let [here, there] = [parse_all::<String>(&here)?, there.all()?].map(BTreeSet::from_iter);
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
