//! The worker that keeps what a node always has: followers in sync, workers for each log and for
//! replicas, and no more sessions with other nodes than its clients want.
//!
//! Two duties in one process: PostgreSQL's default has few background workers to spare. On a
//! standby it waits for the place of its node.
#![allow(unsafe_code)]

use pgrx::prelude::*;

use crate::jobs::{outside, pause};
use crate::worker::process;
use crate::{gate, replicas, row_log, standby};

/// Registers the worker. Called while the library is preloaded.
pub fn register() {
    process::register_everywhere("shardman keeper", "shardman_keeper_main");
}

#[allow(missing_docs)]
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn shardman_keeper_main(_argument: pg_sys::Datum) {
    process::run(keep);
}

fn keep() {
    // A standby that is promoted goes on as the node's server.
    if !standby::until_promoted() {
        return;
    }
    gate::pass_freely();
    let mut logs = row_log::Launcher::begin();
    let mut replicas = replicas::Launcher::begin();
    let mut standby = standby::Watch::default();
    while !process::is_told_to_end() {
        process::reread_settings();
        let rest = logs.look_after().min(replicas.look_after()).min(standby.look_after());
        fdw::session::close_unwanted_sessions();
        outside(|| {
            pause(rest);
            Ok(())
        })
        .ok();
    }
}
