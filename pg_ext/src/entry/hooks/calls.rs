//! The hooks' part in delegated calls: a client's session sends them, and a call session checks them.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Instant;

use cluster::NodeId;
use fdw::calls::{Call, Declined, Distributed, run_elsewhere};
use pg::{Error, syscache};
use pgrx::prelude::*;

use crate::catalog::{Registry, database, distributed_functions, registry};
use crate::node::session_kind::{is_call_session, is_node_session};
use crate::rpc::call_session;
use crate::settings::{self, ConsistencyModel};
use crate::timeouts::DECLINED_CALL_RETRY_INTERVAL;
use crate::txn::{advisory, lasting_effects};

thread_local! {
    /// When each node has last declined a call of a function.
    static DECLINED: RefCell<HashMap<(pg_sys::Oid, NodeId), Instant>> = RefCell::default();
    /// Whether the session has called a function that [leaves state](call_session::leaves_state).
    static HAS_STATE: Cell<bool> = const { Cell::new(false) };
}

/// Looks at a top-level statement, and returns whether another node has run it. A frame without destructors.
///
/// SAFETY: an error may be raised in the caller's frame.
pub unsafe fn before_top_level(call: Option<Call>) -> bool {
    // SAFETY: this frame has no destructors.
    unsafe {
        if is_call_session() {
            pg::callback(|| Ok(call_session::begin_call(call.map(Call::function))?));
            return false;
        }
        call.is_some_and(|call| pg::callback(|| delegate(call)))
    }
}

/// Looks at a function that is about to be called. A frame without destructors.
///
/// SAFETY: an error may be raised in the caller's frame.
pub unsafe fn before_function(function: pg_sys::Oid) {
    if call_session::is_calling() {
        // SAFETY: this frame has no destructors.
        unsafe { pg::callback(|| Ok(call_session::check_function(function)?)) }
    } else if call_session::leaves_state(function) {
        HAS_STATE.set(true);
    }
}

fn delegate(call: Call) -> Result<bool, Error> {
    let is_clients = || database::in_cluster_database() && !is_node_session();
    if !(settings::enable_delegation() && call.is_whole_transaction() && is_clients()) {
        return Ok(false);
    }
    let function = call.function();
    let Some(declared) = distributed_functions::find(function)? else { return Ok(false) };
    let registry = registry()?;
    let nodes = registry.nodes_by_remainder(declared.group);
    let distributed = Distributed {
        key: declared.key,
        hash: declared.hash,
        nodes: &nodes,
        fingerprint: &|| declared.fingerprint(),
    };
    let has_just_declined = |node| {
        let at = DECLINED.with_borrow(|all| all.get(&(function, node)).copied());
        at.is_some_and(|at| at.elapsed() < DECLINED_CALL_RETRY_INTERVAL)
    };
    let outcome = match state_of_session(&registry) {
        Some(reason) => Err(Declined::NotSent(reason)),
        None => {
            lasting_effects::note_delegation(true);
            let outcome = run_elsewhere(call, &distributed, has_just_declined);
            let has_not_run = matches!(outcome, Ok(Err(_)) | Err(Error::ConnectionLost { .. }));
            lasting_effects::note_delegation(!has_not_run);
            outcome?
        }
    };
    let reason = match outcome {
        Ok(()) => {
            // `currval()` must not return an older value than the call has drawn.
            pg::compat::discard_sequences();
            return Ok(true);
        }
        Err(Declined::IsHere) => return Ok(false),
        Err(Declined::NotSent(reason)) => reason.to_owned(),
        Err(Declined::ByNode(node, message)) => {
            DECLINED.with_borrow_mut(|all| all.insert((function, node), Instant::now()));
            format!("node {node} has declined it: {message}")
        }
    };
    pgrx::debug1!("call of {} not delegated: {reason}", syscache::function_name(function));
    Ok(false)
}

/// What this session has that a call could need, or wait for.
fn state_of_session(registry: &Registry) -> Option<&'static str> {
    // The session would miss its own writes, which this node applies a moment later.
    if registry.has_row_logs() && settings::consistency_model() == ConsistencyModel::Optimistic {
        return Some("shardman.consistency_model is optimistic");
    }
    if pg::session::has_temporary_objects() {
        return Some("the session has created temporary objects");
    }
    (HAS_STATE.get() || advisory::holds_any())
        .then_some("the session has taken advisory locks or called setseed()")
}
