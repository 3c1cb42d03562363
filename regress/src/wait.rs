//! Waiting for a state that nothing announces.

use std::time::{Duration, Instant};

use anyhow::bail;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LONGEST_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// What `look` finds, as soon as it finds something; an error after `bound`
/// that names `what` and tells the last failure. A failure of `look` is taken
/// as "not yet": servers come and go in these tests.
pub fn eventually<T>(
    what: &str,
    bound: Duration,
    look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    poll(what, bound, POLL_INTERVAL, look)
}

/// Like [`eventually`], for a lasting state that takes long to come or is expensive to check.
pub fn poll_slowly<T>(
    what: &str,
    bound: Duration,
    look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    poll(what, bound, LONGEST_POLL_INTERVAL, look)
}

/// The interval between two checks grows with the time that has passed, up to `longest`.
fn poll<T>(
    what: &str,
    bound: Duration,
    longest: Duration,
    mut look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        let last = match look() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) => Some(error),
        };
        if start.elapsed() > bound {
            match last {
                Some(error) => bail!("not within {} s: {what}: {error:#}", bound.as_secs()),
                None => bail!("not within {} s: {what}", bound.as_secs()),
            }
        }
        std::thread::sleep((start.elapsed() / 5).clamp(POLL_INTERVAL, longest));
    }
}
