//! The start-up of the extension's background workers: their database, user and settings.

use std::cell::RefCell;

use cluster::environment;
use pg::Report;
use pg::strings::text_of;
use pg::wait::{WaitEvent, wait_until};
pub use pg::worker::{
    LastError, LastWarnings, Launch, Workers, end_orphans, fix_setting, idle,
    is_shutdown_requested, lock_task, repeat, reread_settings, wait,
};
use pgrx::bgworkers::BgWorkerStartTime::{ConsistentState, RecoveryFinished};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::settings;
use crate::timeouts::{NODE_REMOVAL_QUERY_TIMEOUT, SERVING_POLL_INTERVAL, WORKER_RESTART_INTERVAL};

/// Registers a permanent worker whose main function is called `main`. Called while the library is preloaded.
pub fn register(name: &str, main: &str) {
    pg::worker::register(name, main, RecoveryFinished, WORKER_RESTART_INTERVAL);
}

/// Registers a permanent worker that runs on standbys, too.
pub fn register_everywhere(name: &str, main: &str) {
    pg::worker::register(name, main, ConsistentState, WORKER_RESTART_INTERVAL);
}

/// Runs a permanent worker. `work` returns when a shutdown is requested. Such a worker evaluates a user's expression
/// only under a search path that it sets for that.
pub fn run(work: fn()) {
    pg::worker::run_permanent(&settings::database(), || {
        set_up_session();
        REPLACED_PATH.set(Some(default_search_path()));
        fix_setting(environment::SEARCH_PATH);
        // What such a worker records can be found again. It must not wait for a standby that is lost, because
        // PostgreSQL's wait does not see this worker's shutdown request.
        fix_setting(("synchronous_commit", "local"));
        work();
    });
}

/// Runs a dynamic worker. `work` receives the argument of its [`Launch`].
pub fn run_dynamic(work: fn(&str)) {
    let argument = pg::worker::begin_dynamic(&settings::database());
    set_up_session();
    // An open stream goes on printing values with the settings that it began with.
    environment::OF_USERS_CODE.into_iter().for_each(pg::worker::keep_setting);
    work(argument);
}

/// Terminates all workers of a type, and waits until they have exited.
pub fn end_all(kind: &str) -> Result<(), Report> {
    let (timeout, interval) = (NODE_REMOVAL_QUERY_TIMEOUT, SERVING_POLL_INTERVAL);
    if wait_until(WaitEvent::Serving, timeout, interval, || pg::worker::terminate(kind))? {
        return Ok(());
    }
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        format!("a {kind} did not exit in time"),
    )
    .hint("Repeat the call when pg_stat_activity no longer shows it."))
}

thread_local! {
    /// The database's search path, in a worker that has replaced it for its own statements.
    static REPLACED_PATH: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The search path with which this process began, for users' functions. It is never empty, so it can be part of
/// another.
#[allow(unsafe_code)]
pub fn default_search_path() -> String {
    REPLACED_PATH.with_borrow(Clone::clone).unwrap_or_else(|| {
        // SAFETY: the setting exists, and its value is copied at once.
        let path = unsafe { text_of(pg_sys::GetConfigOptionResetString(c"search_path".as_ptr())) };
        if path.trim().is_empty() { "pg_catalog".into() } else { path }
    })
}

/// Records the worker's user, and replaces the defaults of server and database.
fn set_up_session() {
    ActingAs::note_worker();
    environment::settings_for_users_code(pg_sys::PG_VERSION_NUM / 10000).for_each(fix_setting);
}
