//! What all background workers of the extension have in common.

use std::cell::RefCell;
use std::ffi::CString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::environment::{self, Setting};
use pg::compat::{self, raw};
use pg::strings::text_of;
use pg::transaction::in_transaction;
use pg::{Report, session};
use pgrx::bgworkers::{
    BackgroundWorker, BackgroundWorkerBuilder, BackgroundWorkerStatus, BgWorkerStartTime,
    DynamicBackgroundWorker, SignalWakeFlags,
};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::settings;
use crate::timeouts::WORKER_RESTART_INTERVAL;

/// Registers a permanent worker whose main function is called `main`. Called while the library is preloaded.
pub fn register(name: &str, main: &str) {
    register_from(name, main, BgWorkerStartTime::RecoveryFinished);
}

/// Registers a permanent worker that runs on standbys, too.
pub fn register_everywhere(name: &str, main: &str) {
    register_from(name, main, BgWorkerStartTime::ConsistentState);
}

fn register_from(name: &str, main: &str, start: BgWorkerStartTime) {
    BackgroundWorkerBuilder::new(name)
        .set_library("shardman")
        .set_function(main)
        .enable_spi_access()
        .set_start_time(start)
        .set_restart_time(Some(WORKER_RESTART_INTERVAL))
        .load();
}

/// Starts a dynamic worker, whose task is given by `part`. `None` if the server has no free worker slot.
#[allow(unsafe_code)]
pub fn start(name: &str, kind: &str, main: &str, part: &str) -> Option<DynamicBackgroundWorker> {
    let builder = BackgroundWorkerBuilder::new(name)
        .set_type(kind)
        .set_library("shardman")
        .set_function(main)
        .enable_spi_access()
        .set_extra(part)
        .set_restart_time(None)
        .set_notify_pid(session::process_id());
    // SAFETY: the handle must outlive every transaction.
    unsafe {
        let before = pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
        let started = builder.load_dynamic();
        pg_sys::MemoryContextSwitchTo(before);
        started.ok()
    }
}

/// The main function of a permanent worker. `work` returns when a shutdown is requested.
#[allow(unsafe_code)]
pub fn run(work: fn()) {
    begin();
    work();
    // The postmaster never starts a worker again that has ended with 0, and `pg_terminate_backend()`
    // sends the same signal as a shutdown.
    // SAFETY: `work` has dropped what it had, and no transaction is open.
    unsafe { pg_sys::proc_exit(1) };
}

/// Sets up signals, the cluster's database and the settings. Such a worker evaluates a user's
/// expression only under a search path that it sets for that.
#[allow(unsafe_code)]
fn begin() {
    // SAFETY: the handler only sets flags and the latch.
    unsafe { compat::handle_signal(pg_sys::SIGTERM as i32, on_sigterm) };
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP);
    connect();
    REPLACED_PATH.set(Some(default_search_path()));
    fix_setting(environment::SEARCH_PATH);
    // What such a worker records can be found again. It must not wait for a standby that is lost: PostgreSQL's wait
    // heeds none of these signals.
    fix_setting(("synchronous_commit", "local"));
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

/// Connects to the cluster's database and replaces the defaults of server and database.
fn connect() {
    BackgroundWorker::connect_worker_to_spi(Some(&settings::database()), None);
    ActingAs::note_worker();
    environment::settings_for_users_code(pg_sys::PG_VERSION_NUM / 10000).for_each(fix_setting);
}

/// Gives a setting of this process a default that neither RESET nor a reload of the configuration
/// changes.
#[allow(unsafe_code)]
pub fn fix_setting((name, value): Setting) {
    let [name, value] = [name, value].map(|it| CString::new(it).expect("a constant without NUL"));
    let (context, source) = (pg_sys::GucContext::PGC_USERSET, pg_sys::GucSource::PGC_S_OVERRIDE);
    // SAFETY: `name` and `value` are C strings, which PostgreSQL copies.
    unsafe { pg_sys::SetConfigOption(name.as_ptr(), value.as_ptr(), context, source) };
}

/// The beginning of a worker that heeds SIGTERM wherever a backend heeds it: while
/// it waits for a lock, or deep in an index build.
#[allow(unsafe_code)]
pub fn begin_as_backend() {
    // SAFETY: signals are still blocked.
    unsafe {
        compat::handle_signal(pg_sys::SIGTERM as i32, raw::die);
        pg_sys::BackgroundWorkerUnblockSignals();
    }
    connect();
}

/// Set by SIGTERM or the postmaster's death, and never reset.
static IS_SHUTDOWN_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Lets the worker finish its step, unless it waits for a lock: a prepared transaction keeps its locks during a
/// shutdown.
#[allow(unsafe_code)]
unsafe extern "C-unwind" fn on_sigterm(signal: i32) {
    IS_SHUTDOWN_REQUESTED.store(true, Ordering::Relaxed);
    // SAFETY: `MyProc` is null or points into shared memory; both functions are meant for signal handlers.
    unsafe {
        if !pg_sys::MyProc.is_null() && !(*pg_sys::MyProc).waitLock.is_null() {
            raw::die(signal);
        }
        pg_sys::SetLatch(pg_sys::MyLatch);
    }
}

/// Whether this worker has been asked to shut down.
pub fn is_shutdown_requested() -> bool {
    IS_SHUTDOWN_REQUESTED.load(Ordering::Relaxed)
}

/// Reloads the configuration files after a SIGHUP, and returns whether it did. Must be called outside of a transaction.
#[allow(unsafe_code)]
pub fn reread_settings() -> bool {
    let is_requested = BackgroundWorker::sighup_received();
    if is_requested {
        // SAFETY: a worker calls this on its main thread, between its transactions.
        unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
    }
    is_requested
}

/// Waits until another process wakes this worker, or for this time; false if it is to
/// end, or its server is gone.
pub fn wait(time: Duration) -> bool {
    if is_shutdown_requested() {
        return false;
    }
    if !BackgroundWorker::wait_latch(Some(time)) {
        IS_SHUTDOWN_REQUESTED.store(true, Ordering::Relaxed);
    }
    !is_shutdown_requested()
}

/// Whether a worker that was started has ended.
pub fn has_ended(worker: &DynamicBackgroundWorker) -> bool {
    use BackgroundWorkerStatus::{PostmasterDied, Stopped};
    matches!(worker.pid(), Err(Stopped | PostmasterDied))
}

/// The last error of a task that a worker repeats.
#[derive(Default)]
pub struct LastError(Option<String>);

impl LastError {
    /// Returns the value of `done`, or logs its error unless that is the same as last time.
    pub fn note<R>(&mut self, what_failed: &str, done: Result<R, Report>) -> Option<R> {
        match done {
            Ok(value) => {
                self.0 = None;
                Some(value)
            }
            Err(report) => {
                if self.0.as_ref() != Some(&report.message) {
                    log!("shardman: {what_failed}: {}", report.message);
                    self.0 = Some(report.message);
                }
                None
            }
        }
    }
}

/// Ends workers whose launcher was lost: they would work beside its successor's.
pub fn end_orphans(backend_type: &str) {
    let ended = in_transaction(|| {
        Ok(Spi::run_with_args(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
             WHERE backend_type OPERATOR(pg_catalog.=) $1",
            &[backend_type.into()],
        )?)
    });
    if let Err(report) = ended {
        log!("shardman: could not end an old {backend_type}: {}", report.message);
    }
}
