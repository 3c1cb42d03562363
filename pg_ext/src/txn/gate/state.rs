//! The gate's shared state. While the gate is open, a commit touches only two of its words.

use std::cell::UnsafeCell;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use cluster::txn::Turnstile;
use pg::clock::now;
use pg::wait::WaitEvent;
use pgrx::prelude::*;

use super::in_doubt_checks::InDoubtChecks;

/// The number of snapshots that can hold the gate closed at once.
const CLOSERS: usize = 64;

/// One node's gate.
#[repr(C)]
pub struct Gate {
    /// Transactions inside: from before their commit record until the second
    /// phase is over.
    inside: AtomicU32,
    /// The number of transactions that wait for the gate to open.
    waiting: AtomicU32,
    /// Non-zero entries of `leases`.
    closers: AtomicU32,
    /// When the gate was last closed.
    closed_at: AtomicU64,
    /// Until when each closer keeps it closed; 0 for a free entry.
    leases: [AtomicU64; CLOSERS],
    /// Numbers the last second phase that was left unfinished. The first is the
    /// server's start: what it was doing when it stopped is not known.
    pub incident: AtomicU64,
    /// The last incident of which nothing is left.
    pub settled: AtomicU64,
    /// The schedule of checks for participants in doubt.
    pub in_doubt_checks: InDoubtChecks,
    /// Broadcast when the gate opens, becomes empty while closed, or is settled.
    pub moved: UnsafeCell<pg_sys::ConditionVariable>,
}

// SAFETY: the condition variable is used through PostgreSQL's functions only,
// which lock it.
#[allow(unsafe_code)]
unsafe impl Sync for Gate {}

/// Which entry a closer holds, and what it wrote there.
#[derive(Clone, Copy)]
pub struct Hold {
    entry: usize,
    until: u64,
}

impl Gate {
    /// An open and empty gate.
    pub fn new() -> Gate {
        Gate {
            inside: AtomicU32::new(0),
            waiting: AtomicU32::new(0),
            closers: AtomicU32::new(0),
            closed_at: AtomicU64::new(0),
            leases: [const { AtomicU64::new(0) }; CLOSERS],
            incident: AtomicU64::new(1),
            settled: AtomicU64::new(0),
            in_doubt_checks: InDoubtChecks::default(),
            moved: UnsafeCell::new(pg_sys::ConditionVariable::default()),
        }
    }

    /// Enters the gate, unless it is closed. Each side announces itself before it looks at the other (sequentially
    /// consistent), so that one of them sees it.
    pub fn enter(&self) -> bool {
        self.inside.fetch_add(1, SeqCst);
        if self.is_closed() {
            self.leave();
            return false;
        }
        true
    }

    /// Leaves the gate. Raises no error.
    pub fn leave(&self) {
        let before = self.inside.fetch_sub(1, SeqCst);
        if before == 1 && self.closers.load(SeqCst) != 0 {
            self.broadcast();
        }
    }

    /// Whether any lease keeps the gate closed. Frees the leases that have expired.
    pub fn is_closed(&self) -> bool {
        self.closers.load(SeqCst) != 0 && self.closed_until().is_some()
    }

    /// When the last lease expires; `None` if the gate is open.
    pub fn closed_until(&self) -> Option<u64> {
        let now = now();
        let mut latest = None;
        for (entry, lease) in self.leases.iter().enumerate() {
            match lease.load(SeqCst) {
                0 => {}
                until if until <= now => self.open(Hold { entry, until }),
                until => latest = latest.max(Some(until)),
            }
        }
        latest
    }

    /// Closes the gate for at most `lease`; `None` if no entry is free.
    pub fn close(&self, lease: Duration) -> Option<Hold> {
        let until = now() + lease.as_millis() as u64;
        let free = |lease: &AtomicU64| lease.compare_exchange(0, until, SeqCst, SeqCst).is_ok();
        let entry = self.leases.iter().position(free)?;
        if self.closers.fetch_add(1, SeqCst) == 0 {
            self.closed_at.store(now(), SeqCst);
        }
        Some(Hold { entry, until })
    }

    /// Ends a closing, if that has not been done. Raises no error.
    pub fn open(&self, hold: Hold) {
        let lease = &self.leases[hold.entry];
        if lease.compare_exchange(hold.until, 0, SeqCst, SeqCst).is_ok()
            && self.closers.fetch_sub(1, SeqCst) == 1
        {
            self.broadcast();
        }
    }

    /// The state that the turnstile rule decides on.
    pub fn turnstile(&self) -> Turnstile {
        let is_closed = self.is_closed();
        let age = now().saturating_sub(self.closed_at.load(SeqCst));
        Turnstile {
            closers: if is_closed { self.closers.load(SeqCst) } else { 0 },
            closed_for: Duration::from_millis(age),
            waiting: self.waiting.load(SeqCst),
        }
    }

    /// The number of transactions inside the gate.
    pub fn inside(&self) -> u32 {
        self.inside.load(SeqCst)
    }

    /// Whether no decision of this node is half carried out.
    pub fn is_settled(&self) -> bool {
        self.settled.load(SeqCst) >= self.incident.load(SeqCst)
    }

    /// Counts the caller as waiting, until [`leave_queue`](Self::leave_queue).
    pub fn join_queue(&self) {
        self.waiting.fetch_add(1, SeqCst);
    }

    /// Stops counting the caller as waiting. Raises no error.
    pub fn leave_queue(&self) {
        if self.waiting.fetch_sub(1, SeqCst) == 1 {
            self.broadcast();
        }
    }

    /// Wakes all waiters. Raises no error.
    #[allow(unsafe_code)]
    pub fn broadcast(&self) {
        // SAFETY: an initialised condition variable in shared memory; the call
        // takes a spinlock and sets latches.
        unsafe { pg_sys::ConditionVariableBroadcast(self.moved.get()) }
    }

    /// Waits until `is_done` or the deadline; true if it is done. Answers to
    /// interrupts where they are not held off. Looks again at least every
    /// `period`, for what nobody announces.
    #[allow(unsafe_code)]
    pub fn wait_until(
        &self,
        event: WaitEvent,
        deadline: Instant,
        period: Duration,
        mut is_done: impl FnMut() -> bool,
    ) -> bool {
        let done = loop {
            if is_done() {
                break true;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break false;
            }
            let millis = left.min(period).as_millis() as std::ffi::c_long + 1;
            // SAFETY: an error unwinds, and the transaction's abort cancels the sleep.
            unsafe { pg_sys::ConditionVariableTimedSleep(self.moved.get(), millis, event.id()) };
        };
        // SAFETY: ends what the calls above began; raises nothing.
        unsafe { pg_sys::ConditionVariableCancelSleep() };
        done
    }
}
