//! Starts the next test with servers when the processors have time for it.
//!
//! Some tests compute all the time, and others mostly wait for an election or a timeout. A fixed number of tests at a
//! time either leaves processors idle, or keeps servers from answering each other in time.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::Context;

/// The number of runnable processes is averaged over this many samples: the kernel announces no idle processor.
const SAMPLES: usize = 20;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);

static RUNNING_TESTS: AtomicUsize = AtomicUsize::new(0);
/// Held by the test that is next, so that each sees the load of the one before it.
static QUEUE: Mutex<()> = Mutex::new(());

thread_local! {
    static TURN: OnceCell<Turn> = const { OnceCell::new() };
}

/// Counts a test as running until its thread ends.
struct Turn;

impl Drop for Turn {
    fn drop(&mut self) {
        RUNNING_TESTS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits until this thread's test may start servers: at the latest, until fewer tests run than there are processors.
pub fn wait_for_turn() -> anyhow::Result<()> {
    // A thread without a name was started by a test that has its turn.
    if thread::current().name().is_none() || TURN.with(|turn| turn.get().is_some()) {
        return Ok(());
    }
    let processors = thread::available_parallelism()?.get();
    let _next = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    while RUNNING_TESTS.load(Ordering::Relaxed) >= processors {
        if has_spare_time(processors)? {
            break;
        }
    }
    RUNNING_TESTS.fetch_add(1, Ordering::Relaxed);
    TURN.with(|turn| {
        turn.get_or_init(|| Turn);
    });
    Ok(())
}

/// Whether on average at most two processes for each processor are runnable, this thread aside.
fn has_spare_time(processors: usize) -> anyhow::Result<bool> {
    let mut others = 0;
    for _ in 0..SAMPLES {
        thread::sleep(SAMPLE_INTERVAL);
        let load = std::fs::read_to_string("/proc/loadavg")?;
        others += runnable(&load).context("could not read /proc/loadavg")?.saturating_sub(1);
    }
    Ok(others <= 2 * processors * SAMPLES)
}

/// The number of runnable threads in the text of `/proc/loadavg`, such as the 3 in `0.20 0.18 0.12 3/80 11206`.
fn runnable(load: &str) -> Option<usize> {
    load.split([' ', '/']).nth(3)?.parse().ok()
}
