//! Discards blocks that a `setval` on another node has made void.

use cluster::SequenceId;
use pg::Report;
use pgrx::prelude::*;

use super::blocks;
use crate::node::member_list::wait_for_returned_nodes;
use crate::rpc::query::RemoteQuery;
use crate::rpc::{node_session, peers};

/// Has all other active nodes discard their blocks of a sequence.
pub fn on_other_nodes(id: SequenceId) -> Result<(), Report> {
    wait_for_returned_nodes()?;
    for node in peers::others()? {
        peers::allowing_ddl(|| RemoteQuery::call("forget_sequence_block", &[&id.0]).ask(node))?;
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
