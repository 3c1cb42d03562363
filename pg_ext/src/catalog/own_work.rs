//! Distinguishes the extension's own statements from a user's.

use std::cell::Cell;

use pg::session;

use super::user_switch::ActingAs;

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// While alive, statements that reach our hooks are the extension's own and
/// pass unchecked. Held only in guarded code, so that an error drops it.
pub struct OwnWork(());

impl OwnWork {
    /// Begins a stretch of own work; stretches nest.
    pub fn begin() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        OwnWork(())
    }

    /// Whether an [`OwnWork`] is alive.
    pub fn is_going_on() -> bool {
        DEPTH.get() > 0
    }
}

impl Drop for OwnWork {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
    }
}

/// Whether what runs is the extension's own work.
pub fn is_own_work() -> bool {
    OwnWork::is_going_on() || ActingAs::is_anyone() || session::is_creating_extension()
}
