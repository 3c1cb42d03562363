//! Background workers: registration, signals, the main loop, and the supervision of dynamic workers.

use std::ffi::CString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgrx::bgworkers::{
    BackgroundWorker, BackgroundWorkerBuilder, BackgroundWorkerStatus, BgWorkerStartTime,
    DynamicBackgroundWorker, SignalWakeFlags,
};
use pgrx::prelude::*;

use crate::compat::{self, raw};
use crate::error::report::Report;
use crate::interrupts::BlockedSignals;
use crate::query;
use crate::session;
use crate::transaction::{catching_errors, in_transaction};
use crate::wait::{WaitEvent, pause, reset_latch};

/// Exports the main function of a background worker under `$name`, by which PostgreSQL finds it.
#[macro_export]
macro_rules! worker_main {
    ($name:ident, $body:expr) => {
        #[allow(missing_docs, unsafe_code)]
        #[pgrx::pg_guard]
        #[unsafe(no_mangle)]
        pub extern "C-unwind" fn $name(_argument: pgrx::pg_sys::Datum) {
            $body;
        }
    };
}

fn builder(name: &str, main: &str) -> BackgroundWorkerBuilder {
    BackgroundWorkerBuilder::new(name)
        .set_library("shardman")
        .set_function(main)
        .enable_spi_access()
}

/// Registers a permanent worker whose main function is called `main`. Called while the library is preloaded.
pub fn register(name: &str, main: &str, start: BgWorkerStartTime, restart_after: Duration) {
    builder(name, main).set_start_time(start).set_restart_time(Some(restart_after)).load();
}

/// Runs a permanent worker in `database`. `work` returns when a shutdown is requested.
#[allow(unsafe_code)]
pub fn run_permanent(database: &str, work: impl FnOnce()) {
    // SAFETY: the handler only sets flags and the latch.
    unsafe { compat::handle_signal(pg_sys::SIGTERM as i32, on_sigterm) };
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP);
    BackgroundWorker::connect_worker_to_spi(Some(database), None);
    work();
    // The postmaster never starts a worker again that has ended with 0, and `pg_terminate_backend()`
    // sends the same signal as a shutdown.
    // SAFETY: `work` has dropped what it had, and no transaction is open.
    unsafe { pg_sys::proc_exit(1) };
}

/// Connects a dynamic worker to `database`, and returns the argument of its [`Launch`]. The worker answers to SIGTERM
/// wherever a backend does: while it waits for a lock, or deep in an index build.
#[allow(unsafe_code)]
pub fn begin_dynamic(database: &str) -> &'static str {
    // SAFETY: `die` is PostgreSQL's own handler, and signals are still blocked.
    unsafe { compat::handle_signal(pg_sys::SIGTERM as i32, raw::die) };
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP);
    BackgroundWorker::connect_worker_to_spi(Some(database), None);
    BackgroundWorker::get_extra()
}

/// Gives a setting of this process a default that neither RESET nor a reload of the configuration
/// changes.
pub fn fix_setting((name, value): (&str, &str)) {
    set_default(name, Some(value), pg_sys::GucSource::PGC_S_OVERRIDE);
}

/// Keeps reloads from changing a setting of this process. The value still counts as the server's, not a session's.
pub fn keep_setting(name: &str) {
    set_default(name, None, pg_sys::GucSource::PGC_S_ARGV);
}

#[allow(unsafe_code)]
fn set_default(name: &str, value: Option<&str>, source: pg_sys::GucSource::Type) {
    let c_string = |text| CString::new(text).expect("a setting has no NUL");
    let (name, value) = (c_string(name), value.map(c_string));
    // SAFETY: all pointers are to C strings, and PostgreSQL copies the new value before it frees the current one.
    unsafe {
        let value = value
            .as_ref()
            .map_or_else(|| pg_sys::GetConfigOption(name.as_ptr(), false, false), |it| it.as_ptr());
        pg_sys::SetConfigOption(name.as_ptr(), value, pg_sys::GucContext::PGC_USERSET, source);
    }
}

/// Takes an advisory lock until this process ends, so that a worker whose launcher was lost never runs beside its
/// successor. Called outside of a transaction.
#[allow(unsafe_code)]
pub fn lock_task(class: u16, id: u32, part: u32) {
    // SAFETY: the tag outlives the call that reads it, and pgrx guards all three calls against errors.
    unsafe {
        let tag = crate::locks::advisory_tag(class, id, part);
        pg_sys::StartTransactionCommand();
        pg_sys::LockAcquire(&raw const tag, pg_sys::ExclusiveLock as i32, true, false);
        pg_sys::CommitTransactionCommand();
    }
}

/// Set by SIGTERM, and never reset.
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

/// Reloads the configuration files after a SIGHUP, and returns whether it did. Also for a backend that works for a job.
#[allow(unsafe_code)]
pub fn reread_settings() -> bool {
    // SAFETY: this is the main thread, and the signal handler only sets the flag. A transaction keeps what it has SET.
    unsafe {
        let is_requested = (&raw const pg_sys::ConfigReloadPending).read_volatile() != 0;
        if is_requested {
            (&raw mut pg_sys::ConfigReloadPending).write_volatile(0);
            pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP);
        }
        is_requested
    }
}

/// Waits for `time`, or until another process wakes this worker. Returns false if a shutdown is requested.
pub fn wait(event: WaitEvent, time: Duration) -> bool {
    if !is_shutdown_requested() {
        pause(event, time);
    }
    !is_shutdown_requested()
}

/// Waits between two passes of a worker, outside of a transaction. A cancel request ends the wait but not the worker.
pub fn idle(time: Duration) {
    let waited = catching_errors(|| {
        // A pass that has waited for another node has used a timeout, whose signal would start the next pass.
        let blocked = BlockedSignals::timeouts();
        wait(WaitEvent::WorkerIdle, time);
        drop(blocked);
        reset_latch();
        Ok(())
    });
    if let Err(report) = waited {
        debug1!("shardman: an idle worker was interrupted: {}", report.message);
    }
}

/// The main loop of a permanent worker: repeats `pass` with the current settings until a shutdown is requested. `pass`
/// returns the time until the next pass, or `None` if it has waited itself.
pub fn repeat(mut pass: impl FnMut() -> Option<Duration>) {
    while !is_shutdown_requested() {
        reread_settings();
        if let Some(time) = pass() {
            idle(time);
        }
    }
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

/// The warnings of a worker's last pass.
#[derive(Default)]
pub struct LastWarnings(Vec<String>);

impl LastWarnings {
    /// Logs `warnings`, unless they are the same as last time.
    pub fn note(&mut self, warnings: Vec<String>) {
        if warnings != self.0 {
            warnings.iter().for_each(|warning| warning!("shardman: {warning}"));
            self.0 = warnings;
        }
    }
}

/// Describes a dynamic worker to the postmaster.
pub struct Launch {
    /// The title of the process.
    pub name: String,
    /// The `backend_type` in `pg_stat_activity`.
    pub kind: &'static str,
    /// The name of the main function.
    pub main: &'static str,
    /// The worker's task, as its main function reads it.
    pub argument: String,
}

impl Launch {
    /// Describes a worker of a kind that has only one task.
    pub fn single(kind: &'static str, main: &'static str) -> Self {
        Launch { name: kind.into(), kind, main, argument: String::new() }
    }
}

/// The dynamic workers that this process has started, at most one for each task.
pub struct Workers<Task>(Vec<(Task, DynamicBackgroundWorker)>);

impl<Task> Default for Workers<Task> {
    fn default() -> Self {
        Workers(Vec::new())
    }
}

impl<Task: Copy + PartialEq> Workers<Task> {
    /// Starts a worker for `task` unless it has one. Returns false if the server has no free worker slot.
    #[allow(unsafe_code)]
    pub fn start(&mut self, task: Task, describe: impl FnOnce(Task) -> Launch) -> bool {
        if self.contains(task) {
            return true;
        }
        let launch = describe(task);
        let builder = builder(&launch.name, launch.main)
            .set_type(launch.kind)
            .set_extra(&launch.argument)
            .set_restart_time(None)
            .set_notify_pid(session::process_id());
        // SAFETY: `TopMemoryContext` always exists, so the handle in it outlives every transaction.
        let started = unsafe {
            let before = pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
            let started = builder.load_dynamic();
            pg_sys::MemoryContextSwitchTo(before);
            started
        };
        started.map(|worker| self.0.push((task, worker))).is_ok()
    }

    /// Forgets the workers that have ended, so that their tasks can be started again. Returns whether there were any.
    pub fn reap(&mut self) -> bool {
        use BackgroundWorkerStatus::{PostmasterDied, Stopped};
        let before = self.0.len();
        self.0.retain(|(_, worker)| !matches!(worker.pid(), Err(Stopped | PostmasterDied)));
        self.0.len() < before
    }

    /// Sends SIGTERM to the worker of `task`, if its process is running.
    #[allow(unsafe_code)]
    pub fn terminate(&self, task: Task) {
        if let Some((_, worker)) = self.0.iter().find(|(it, _)| *it == task)
            && let Ok(pid) = worker.pid()
        {
            // SAFETY: `kill` takes no pointer, and the handle has just confirmed the process id.
            unsafe { libc::kill(pid, libc::SIGTERM) };
        }
    }

    /// The tasks whose workers have not been reaped, in the order of their start.
    pub fn tasks(&self) -> impl Iterator<Item = Task> {
        self.0.iter().map(|(task, _)| *task)
    }

    /// Whether `task` has a worker that has not been reaped.
    pub fn contains(&self, task: Task) -> bool {
        self.tasks().any(|it| it == task)
    }

    /// Whether all workers have been reaped.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Ends workers whose launcher was lost: they would work beside its successor's.
pub fn end_orphans(backend_type: &str) {
    if let Err(report) = in_transaction(|| terminate(backend_type)) {
        log!("shardman: could not end an old {backend_type}: {}", report.message);
    }
}

/// Asks all workers of a type to exit. Returns whether there were none.
pub fn terminate(backend_type: &str) -> Result<bool, Report> {
    query::update("SELECT pg_stat_clear_snapshot()", &[])?;
    let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = $1";
    Ok(query::select::<bool>(sql, &[backend_type.into()])?.is_empty())
}
