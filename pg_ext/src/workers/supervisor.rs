//! The supervisor of a node. It keeps followers in sync, runs the workers for row logs and replicas, and closes the
//! sessions with other nodes that no client needs.
//!
//! One process does all this, because PostgreSQL has few background workers by default. On a standby it waits for
//! promotion.

use fdw::session;
use pg::transaction::catching_errors;
use pg::wait::pause;
use pgrx::prelude::*;

use crate::ha::{replicas, standby};
use crate::node::worker;
use crate::tables::row_log;
use crate::txn::gate;

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register_everywhere("shardman keeper", "shardman_keeper_main");
}

#[allow(unsafe_code)]
#[allow(missing_docs)]
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn shardman_keeper_main(_argument: pg_sys::Datum) {
    worker::run(run_supervisor);
}

fn run_supervisor() {
    // A standby that is promoted goes on as the node's server.
    if !standby::wait_until_promoted() {
        return;
    }
    gate::exempt_process();
    let mut logs = row_log::Launcher::begin();
    let mut replicas = replicas::Launcher::begin();
    let mut standby = standby::FollowerMonitor::default();
    while !worker::is_shutdown_requested() {
        worker::reread_settings();
        let rest = logs.supervise().min(replicas.supervise()).min(standby.supervise());
        session::close_unwanted_sessions();
        catching_errors(|| {
            pause(rest);
            Ok(())
        })
        .ok();
    }
}
