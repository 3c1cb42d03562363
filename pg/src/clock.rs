//! A monotonic clock that all processes of a server share, and that goes on while the machine is suspended.

use pgrx::pg_sys;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Microseconds from the Unix epoch to PostgreSQL's, 2000-01-01.
pub const EPOCH: i64 = 946_684_800_000_000;

/// Set in the postmaster and inherited, so that all processes count from it.
static BASE: OnceLock<(Duration, Instant)> = OnceLock::new();

/// Sets the instant from which [`now`] counts. Called in the postmaster.
pub fn set_time_base() {
    BASE.get_or_init(|| (since_boot(), Instant::now()));
}

/// Milliseconds since the postmaster started; never 0. The time in which the machine was suspended
/// counts, because leases run out for the other nodes meanwhile.
pub fn now() -> u64 {
    BASE.get().map_or(1, |(base, _)| since_boot().saturating_sub(*base).as_millis() as u64 + 1)
}

/// How many of the milliseconds of [`now`] the machine was suspended for. `Instant` leaves them out.
pub fn suspended() -> u64 {
    let Some((base, awake)) = BASE.get() else { return 0 };
    let awake = awake.elapsed();
    since_boot().saturating_sub(*base).saturating_sub(awake).as_millis() as u64
}

/// The time of day, in microseconds since 2000. Unlike [`now`] it may go back.
#[allow(unsafe_code)]
pub fn timestamp() -> pg_sys::TimestampTz {
    // SAFETY: the function takes no pointer, and pgrx guards the call against errors.
    unsafe { pg_sys::GetCurrentTimestamp() }
}

#[allow(unsafe_code)]
fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the write. The call fails only for a clock that the system lacks.
    unsafe { libc::clock_gettime(CLOCK, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
