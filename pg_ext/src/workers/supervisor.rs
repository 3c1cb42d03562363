//! The supervisor of a node. It keeps followers in sync, runs the workers for row logs and replicas, and closes the
//! sessions with other nodes that no client needs.
//!
//! One process does all this, because PostgreSQL has few background workers by default. On a standby it waits for
//! promotion.

use fdw::session;

use crate::ha::{replicas, standby};
use crate::node::worker;
use crate::tables::row_log;
use crate::txn::gate;

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    worker::register_everywhere("shardman keeper", "shardman_keeper_main");
}

pg::worker_main!(shardman_keeper_main, worker::run(run_supervisor));

fn run_supervisor() {
    // A standby that is promoted goes on as the node's server.
    if !standby::wait_until_promoted() {
        return;
    }
    gate::exempt_process();
    let mut logs = row_log::Launcher::begin();
    let mut replicas = replicas::Launcher::begin();
    let mut standby = standby::FollowerMonitor::default();
    worker::repeat(|| {
        let rest = logs.supervise().min(replicas.supervise()).min(standby.supervise());
        session::close_unwanted_sessions();
        Some(rest)
    });
}
