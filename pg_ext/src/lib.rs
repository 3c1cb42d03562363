//! The extension `shardman`: hooks, SQL-callable functions, workers, settings.
//!
//! What it decides, it decides in `cluster`; how a statement reaches other
//! nodes is in `fdw`; the metadata log is in `raft`. This crate ties them to
//! the server.

mod catalog;
mod ddl;
mod entry;
mod ha;
mod jobs;
mod node;
mod operations;
mod partitions;
mod rpc;
mod schema_change;
mod settings;
mod tables;
mod timeouts;
mod transfer;
mod txn;
mod workers;

#[allow(unused_imports)]
use pgrx::pg_sys::ffi;
use pgrx::prelude::*;
// The macro behind `#[pg_guard] extern` blocks expands to `crate::ffi::…`.
use pg::{clock, session, shared_memory};

use ddl::schemas;
use entry::hooks::{self, trigger_calls};
use entry::{cluster_map, error_rewrite, startup, transaction_end};
use ha::standby;
use node::{secrets, unconfirmed_commits};
use rpc::{agreement, effective_user};
use tables::{references, triggers};
use txn::{deadlock, recovery};
use workers::{ddl_queue, job_launcher, metadata, supervisor};

::pgrx::pg_module_magic!();

#[allow(missing_docs)]
#[pg_guard]
pub extern "C-unwind" fn _PG_init() {
    if !is_being_preloaded() {
        pg::Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "shardman must be loaded via shared_preload_libraries",
        )
        .hint("Add shardman to shared_preload_libraries in postgresql.conf and restart the server.")
        .raise()
    }
    entry::coming_from::settings::define();
    schemas::define_setting();
    settings::define();
    error_rewrite::install();
    if session::is_major_upgrade() {
        return hooks::install_for_major_upgrade();
    }
    catalog::init();
    catalog::distributed_functions::init();
    agreement::init();
    effective_user::init();
    secrets::init();
    clock::set_time_base();
    shared_memory::init(&startup::AREAS);
    trigger_calls::init();
    triggers::init();
    references::init();
    fdw::register(&cluster_map::Catalogs);
    transaction_end::init();
    fdw::init();
    fdw::borrow_statistics();
    fdw::router::init();
    fdw::node_statement::init();
    hooks::install();
    standby::watch_logins();
    unconfirmed_commits::define_setting();
    metadata::register();
    recovery::init();
    ddl_queue::register();
    deadlock::register();
    supervisor::register();
    job_launcher::register();
}

#[allow(unsafe_code)]
fn is_being_preloaded() -> bool {
    // SAFETY: reads a variable of the postmaster.
    unsafe { pg_sys::process_shared_preload_libraries_in_progress }
}
