//! ExecutorRun_hook: runs the first statement of a transaction again after a failover, instead of failing it.
//! `txn::failover_wait` decides, and `pg::restart` acts. A query that only calls a function may be delegated.
//! All functions are frames without destructors.
#![allow(unsafe_code)]

use std::cell::Cell;

use fdw::calls::Call;
use fdw::session::take_lost_nodes;
use pg::compat::{Run, RunHook, raw};
use pg::restart::Restart;
use pgrx::prelude::*;

use super::calls;
use crate::rpc::call_session::{self, MOST_ROWS};
use crate::txn::failover_wait::{self, Cause, Wait, catch_curable, may_repeat};
use crate::txn::{deadlock, statement_snapshot};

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
            if let Some(error) = failover_wait::take_failed_start(run.statement) {
                match Restart::of(run.statement) {
                    Some(restart) => return repeat(run, restart, error),
                    None => raw::ReThrowError(error),
                }
            }
            if !statement_snapshot::is_the_portals(&*run.statement) {
                return attempt(run);
            }
            let restart = if failover_wait::may_wait() { Restart::of(run.statement) } else { None };
            failover_wait::note_work();
            let Some(restart) = restart else { return attempt(run) };
            if let Some(error) = catch_curable(&restart, || attempt(run)) {
                repeat(run, restart, error);
            }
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

/// Runs the statement until it succeeds. If that is hopeless, the client gets the error of the last attempt.
///
/// SAFETY: the statement has failed with `error`, unnoticed by the client.
#[cold]
unsafe fn repeat(run: Run, mut restart: Restart, mut error: *mut pg_sys::ErrorData) {
    let mut wait = Wait::begin();
    loop {
        let is_started = Cell::new(false);
        // SAFETY: the statement was its transaction's first, and the catch requires that it is still unnoticed.
        unsafe {
            restart.roll_back();
            failover_wait::note_work();
            deadlock::discard_late_cancel();
            let cause = Cause::of_caught(&*error);
            if !pg::callback(|| Ok(wait.until_next_attempt(cause, &take_lost_nodes())?)) {
                raw::ReThrowError(error);
            }
            let again = || {
                is_started.set(restart.start(may_repeat));
                if is_started.get() {
                    attempt(run);
                }
            };
            match catch_curable(&restart, again) {
                Some(next) => raw::FreeErrorData(std::mem::replace(&mut error, next)),
                None if is_started.get() => return,
                None => raw::ReThrowError(error),
            }
        }
    }
}
