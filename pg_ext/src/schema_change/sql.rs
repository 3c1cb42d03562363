//! The SQL functions of the DDL queue, and the one that shows the state of schema changes.

use std::cell::Cell;

use cluster::TokenId;
use cluster::ddl_log::DdlPosition;
use pg::{OrRaise, Report};
use pgrx::prelude::*;
use raft::{Request, Response};

use super::applied;
use super::token::unexpected;
use crate::node::log_client;

thread_local! {
    static IS_REPLAYING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this is the queue's session: it runs changes that other nodes have committed before.
pub fn is_replaying() -> bool {
    IS_REPLAYING.get()
}

/// Claims the schema change of `token` for this node's DDL queue. Returns whether the current transaction is to run it.
#[pg_extern(sql = false)]
fn claim_schema_change(token: i64, log_position: i64) -> bool {
    IS_REPLAYING.set(true);
    applied::claim(TokenId(token as u64), DdlPosition(log_position as u64)).or_raise()
}

/// The state of the DDL lock and of schema changes, as far as this node has applied the log.
#[pg_extern(sql = false)]
fn schema_log() -> pgrx::JsonB {
    read_ddl_state().or_raise()
}

fn read_ddl_state() -> Result<pgrx::JsonB, Report> {
    let watch = Request::WatchDdl { after: cluster::LogIndex(0), limit_ms: 0 };
    let view = match log_client::ask(&watch)? {
        Response::Ddl(view) => view,
        other => return Err(unexpected(format!("{other:?}"))),
    };
    let members = view.members.iter().map(|(node, state, applied)| {
        serde_json::json!({ "node_id": node, "state": state.as_str(), "applied": applied })
    });
    Ok(pgrx::JsonB(serde_json::json!({
        "token": view.token.map(|token| token.id),
        "holder": view.token.map(|token| token.holder.node),
        "pending_of": view.pending.map(|(_, node)| node),
        "last": view.tail.position,
        "kept": view.kept,
        "sequences": view.sequences,
        "members": members.collect::<Vec<_>>(),
    })))
}
