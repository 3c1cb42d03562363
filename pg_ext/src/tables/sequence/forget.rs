//! Discards blocks that a `setval` on another node has made void.

use cluster::SequenceId;
use fdw::session;
use pg::Report;
use pgrx::prelude::*;

use super::blocks;
use crate::catalog::registry;
use crate::node::identity;
use crate::rpc::{node_session, peers};

/// Has all other active nodes discard their blocks of a sequence.
pub fn on_other_nodes(id: SequenceId) -> Result<(), Report> {
    let me = identity::my_identity()?.node_id;
    let known = registry()?;
    let others = known.members().iter().filter(|member| member.is_active && member.id != me);
    let id = id.0.to_string();
    for member in others {
        peers::allowing_ddl(|| {
            let remote = session::for_node(member.id)?;
            remote.query("SELECT shardman.forget_sequence_block($1)", &[Some(&id)]).map(drop)
        })?;
    }
    Ok(())
}

/// `shardman.forget_sequence_block(bigint)`, from another node.
#[pg_extern(sql = false)]
fn forget_sequence_block(id: i64) {
    if !node_session::is_called_by_node("forget_sequence_block") {
        Report::new(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "only nodes of the cluster may call shardman.forget_sequence_block()",
        )
        .hint("Use setval() or ALTER SEQUENCE to change the next value.")
        .raise();
    }
    blocks::discard(SequenceId(id as u64));
}
