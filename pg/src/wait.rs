//! Waits that answer to cancel and end with the postmaster.

use std::time::Duration;

use pgrx::prelude::*;

/// Waits, answering to SIGTERM and the like.
#[allow(unsafe_code)]
pub fn pause(time: Duration) {
    // SAFETY: this process's latch.
    unsafe {
        let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
        let millis = time.as_millis() as i64;
        pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, millis, pg_sys::PG_WAIT_EXTENSION);
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
    pgrx::check_for_interrupts!();
}
