//! The extension `shardman`: hooks, SQL-callable functions, workers, settings.
//!
//! What it decides, it decides in `cluster`; how a statement reaches other
//! nodes is in `fdw`; the metadata log is in `raft`. This crate ties them to
//! the server.

// The macro behind `#[pg_guard] extern` blocks expands to `crate::ffi::…`.
#[allow(unused_imports)]
use pgrx::pg_sys::ffi;
use pgrx::prelude::*;

mod advisory;
mod agreement;
mod catalog;
mod certificate;
mod cluster_map;
mod coming_from;
mod compat;
mod copies;
mod copy_progress;
mod counters;
mod ddl;
mod deadlock;
mod disk;
mod exchange;
mod gate;
mod hooks;
mod in_doubt;
mod jobs;
mod json;
mod keeper;
mod lasting_user;
mod leaving_rows;
mod lists;
mod membership;
mod merged_rows;
mod moving;
mod node_session;
mod partition_for_value;
mod passing_errors;
mod peers;
mod postmaster_death;
mod recovery;
mod references;
mod replicas;
mod replicated;
mod report;
mod row_log;
mod schema_change;
mod schemas;
mod script;
mod secrets;
mod sequence;
mod settings;
mod shared_memory;
mod sizing;
mod snapshot;
mod standby;
mod statement_snapshot;
mod subparts;
mod table_readers;
mod told_settings;
mod told_time;
mod transaction_end;
mod triggers;
mod unique;
mod upsert;
mod value_hash;
mod verification;
mod worker;
mod wrapper;

::pgrx::pg_module_magic!();

#[allow(missing_docs)]
#[pg_guard]
pub extern "C-unwind" fn _PG_init() {
    if !is_being_preloaded() {
        report::Report::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "shardman must be loaded via shared_preload_libraries",
        )
        .hint("Add shardman to shared_preload_libraries in postgresql.conf and restart the server.")
        .raise()
    }
    settings::define();
    if ddl::is_major_upgrade() {
        return hooks::install_for_major_upgrade();
    }
    catalog::init();
    agreement::init();
    lasting_user::init();
    secrets::init();
    gate::set_time_base();
    shared_memory::init();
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
    standby::define_setting();
    worker::register();
    recovery::init();
    schema_change::register();
    deadlock::register();
    keeper::register();
    jobs::register();
}

#[allow(unsafe_code)]
fn is_being_preloaded() -> bool {
    // SAFETY: reads a variable of the postmaster.
    unsafe { pg_sys::process_shared_preload_libraries_in_progress }
}

/// Whether this backend is connected to the database that the cluster lives
/// in. Elsewhere every hook is inert. Must be called in a transaction.
#[allow(unsafe_code)]
fn in_cluster_database() -> bool {
    use std::cell::Cell;
    thread_local! {
        static KNOWN: Cell<Option<bool>> = const { Cell::new(None) };
    }
    if let Some(known) = KNOWN.get() {
        return known;
    }
    // SAFETY: reads backend state; the look-up runs in a transaction and
    // returns a palloc'd name or null.
    unsafe {
        if pg_sys::MyDatabaseId == pg_sys::InvalidOid || !pg_sys::IsTransactionState() {
            return false;
        }
        let name = lists::text(pg_sys::get_database_name(pg_sys::MyDatabaseId));
        let known = name == settings::database();
        KNOWN.set(Some(known));
        known
    }
}
