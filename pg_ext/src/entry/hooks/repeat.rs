//! Runs the first statement of a transaction again after a failover, instead of failing it. `txn::failover_wait` and
//! `txn::lasting_effects` decide, and `pg::restart` acts. A frame without destructors.
#![allow(unsafe_code)]

use std::cell::Cell;

use fdw::session::take_lost_nodes;
use pg::compat::raw;
use pg::restart::Restart;
use pgrx::prelude::*;

use crate::txn::failover_wait::{self, Cause, Wait, catch_curable};
use crate::txn::{deadlock, lasting_effects};

/// Runs the statement until it succeeds. If that is hopeless, the client gets the error of the last attempt. `attempt`
/// returns false if the statement has changed too much to be run.
///
/// SAFETY: the statement was its transaction's first, and has failed with `error`, unnoticed by the client.
#[cold]
pub unsafe fn repeat<R: Restart>(
    mut restart: R,
    mut error: *mut pg_sys::ErrorData,
    attempt: impl Fn(R) -> bool + Copy,
) {
    let mut wait = Wait::begin();
    loop {
        let has_run = Cell::new(false);
        // SAFETY: the catch requires that the statement is still unnoticed.
        unsafe {
            lasting_effects::before_rollback();
            restart.roll_back();
            failover_wait::note_work();
            deadlock::discard_late_cancel();
            let cause = Cause::of_caught(&*error);
            let may_go_on = pg::callback(|| {
                let lost = take_lost_nodes();
                if let Some(cause) = lasting_effects::possible_cause() {
                    pgrx::debug1!("statement not repeated: effects of {cause} may remain");
                    return Ok(false);
                }
                // The lookups have taken a snapshot, for which a promotion would wait.
                pg::syscache::invalidate_catalog_snapshot();
                let may_go_on = wait.until_next_attempt(cause, &lost);
                // The transaction began before the wait, and a statement that locks no table would keep its caches.
                pg::syscache::accept_invalidations();
                Ok(may_go_on)
            });
            if !may_go_on {
                raw::ReThrowError(error);
            }
            match catch_curable(&restart, || has_run.set(attempt(restart))) {
                Some(next) => raw::FreeErrorData(std::mem::replace(&mut error, next)),
                None if has_run.get() => return,
                None => raw::ReThrowError(error),
            }
        }
    }
}
