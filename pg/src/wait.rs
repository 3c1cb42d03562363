//! Waits that answer to cancel and end with the postmaster.

use std::time::{Duration, Instant};

use pgrx::pg_sys;

use crate::compat::WAIT_EVENT;
use crate::error::report::Report;

/// Waits for `time`, or until another process sets this one's latch.
#[allow(unsafe_code)]
pub fn pause(time: Duration) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    // SAFETY: `MyLatch` belongs to this process for as long as it runs.
    unsafe {
        pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, time.as_millis() as i64, WAIT_EVENT);
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
    pgrx::check_for_interrupts!();
}

/// Waits for all of `time`, even if the latch is set meanwhile.
pub fn sleep(time: Duration) {
    let deadline = Instant::now() + time;
    while let Some(left) =
        deadline.checked_duration_since(Instant::now()).filter(|it| !it.is_zero())
    {
        pause(left.max(Duration::from_millis(1)));
    }
}

/// Checks `condition` at once and then after each `interval`. Returns false if it is still false after `timeout`.
pub fn wait_until(
    timeout: Duration,
    interval: Duration,
    mut condition: impl FnMut() -> Result<bool, Report>,
) -> Result<bool, Report> {
    let begun = Instant::now();
    while !condition()? {
        if begun.elapsed() >= timeout {
            return Ok(false);
        }
        pause(interval);
    }
    Ok(true)
}

/// Repeats `attempt` after each `interval` while it fails with a transient error. After `timeout` that error is returned.
pub fn retry<T, E>(
    timeout: Duration,
    interval: Duration,
    is_transient: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(error) if is_transient(&error) && begun.elapsed() < timeout => pause(interval),
            result => return result,
        }
    }
}
