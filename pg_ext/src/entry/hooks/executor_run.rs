//! ExecutorRun_hook: the first statement of a transaction may wait for a failover, and a query that only calls a function
//! may be delegated. All functions are frames without destructors.
#![allow(unsafe_code)]

use fdw::calls::Call;
use pg::compat::{Run, RunHook, raw};
use pg::restart::QueryRestart;
use pgrx::prelude::*;

use super::repeat::repeat;
use super::{calls, executor_finish};
use crate::rpc::call_session::{self, MOST_ROWS};
use crate::txn::failover_wait::{self, catch_curable};
use crate::txn::statement_snapshot;

static mut PREVIOUS: pg_sys::ExecutorRun_hook_type = None;

pub fn install() {
    // SAFETY: the postmaster sets the hook before any backend exists.
    unsafe {
        PREVIOUS = pg_sys::ExecutorRun_hook;
        pg_sys::ExecutorRun_hook = Some(Hook::hook);
    }
}

struct Hook;

impl RunHook for Hook {
    unsafe fn run(run: Run) {
        // SAFETY: PostgreSQL passes a started statement to its hook.
        unsafe {
            let again = |restart: QueryRestart| {
                restart.start().then(|| attempt_whole(run, restart)).is_some()
            };
            if let Some(error) = failover_wait::take_failed_start(run.statement) {
                match QueryRestart::of(run.statement) {
                    Some(restart) => return repeat(restart, error, again),
                    None => raw::ReThrowError(error),
                }
            }
            if !statement_snapshot::is_the_portals(&*run.statement) {
                return attempt(run);
            }
            let restart =
                failover_wait::may_wait().then(|| QueryRestart::of(run.statement)).flatten();
            failover_wait::note_work();
            let Some(restart) = restart else { return attempt(run) };
            if let Some(error) = catch_curable(&restart, || attempt_whole(run, restart)) {
                repeat(restart, error, again);
            }
        }
    }
}

/// Runs a statement that may be repeated. A write is finished, too, since its AFTER triggers, the checks of its keys and
/// its last buffered rows need other nodes. Later it could not be repeated: the portal has read its number of rows.
///
/// SAFETY: the statement has been started.
unsafe fn attempt_whole(run: Run, restart: QueryRestart) {
    // SAFETY: the portal is active, and the statement has run to its end.
    unsafe {
        attempt(run);
        if restart.runs_at_once() {
            executor_finish::finish(run.statement);
            pg::callback(|| fdw::flush_inserts((*run.statement).estate));
        }
    }
}

/// SAFETY: the statement has been started.
unsafe fn attempt(run: Run) {
    // SAFETY: an error may be raised within the executor.
    unsafe {
        if failover_wait::has_postponed(run.statement) {
            pg::callback(|| failover_wait::take_postponed(run.statement));
        }
        if !run.is_to_end()
            || !statement_snapshot::is_the_portals(&*run.statement)
            || call_session::is_calling()
        {
            return run.call(PREVIOUS);
        }
        if calls::before_top_level(Call::of_query(run.statement)) {
            return;
        }
        if !call_session::is_calling() {
            return run.call(PREVIOUS);
        }
        run.up_to(MOST_ROWS + 1).call(PREVIOUS);
        if (*(*run.statement).estate).es_processed > MOST_ROWS {
            pg::callback(|| {
                Err(call_session::decline(&format!("more than {MOST_ROWS} rows")).into())
            })
        }
    }
}
