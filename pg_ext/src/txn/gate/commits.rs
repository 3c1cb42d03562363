//! Commits pass the gate: in at PRE_COMMIT, out when the second phase is over.

use std::cell::Cell;
use std::time::{Duration, Instant};

use pg::wait::WaitEvent;
use pg::{Report, clock, session};
use pgrx::prelude::*;

use super::close;
use super::memory::gate;
use super::state::Gate;
use crate::catalog::database;
use crate::timeouts::GATE_OPEN_POLL_INTERVAL;

thread_local! {
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
    static IS_QUEUED: Cell<bool> = const { Cell::new(false) };
    static PASSES_FREELY: Cell<bool> = const { Cell::new(false) };
}

/// Exempts this process from the gate. It is for workers that write nothing that a snapshot of the cluster covers, and
/// that the closing of a gate may wait for.
pub fn exempt_process() {
    PASSES_FREELY.set(true);
}

/// Enters the gate before a commit, and leaves it when the transaction ends. A frame without destructors.
#[allow(unsafe_code)]
pub unsafe fn at_transaction(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PREPARE,
    };
    match event {
        XACT_EVENT_PRE_COMMIT => {
            // SAFETY: reads the backend's state; PRE_COMMIT may raise, and this
            // frame has nothing to drop.
            unsafe {
                if pg_sys::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId {
                    pg::callback(|| Ok(enter()?));
                }
            }
        }
        XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE => {
            leave_queue();
            leave();
            close::open();
        }
        _ => {}
    }
}

fn enter() -> Result<(), Report> {
    let Some(gate) = gate() else { return Ok(()) };
    if PASSES_FREELY.get() || !is_subject_to_gate() {
        return Ok(());
    }
    // The committing transaction no longer needs the gate closed for its own snapshot.
    close::open();
    loop {
        if gate.enter() {
            IS_INSIDE.set(true);
            return Ok(());
        }
        wait_for_opening(gate);
    }
}

/// Waits for the gate to open, at most until its leases expire. If the session ends meanwhile, nothing in this frame is
/// dropped, but the transaction is aborted.
fn wait_for_opening(gate: &Gate) {
    IS_QUEUED.set(true);
    gate.join_queue();
    let until = gate.closed_until().map_or(0, |until| until.saturating_sub(clock::now()));
    let deadline = Instant::now() + Duration::from_millis(until);
    gate.wait_until(WaitEvent::CommitGate, deadline, GATE_OPEN_POLL_INTERVAL, || !gate.is_closed());
    leave_queue();
}

/// Stops counting this backend as waiting. Raises no error.
fn leave_queue() {
    if IS_QUEUED.replace(false)
        && let Some(gate) = gate()
    {
        gate.leave_queue();
    }
}

/// Leaves the gate if this backend is inside. Raises no error.
fn leave() {
    if IS_INSIDE.replace(false)
        && let Some(gate) = gate()
    {
        gate.leave();
    }
}

/// Whether this process is a backend or a background worker in the cluster's database.
fn is_subject_to_gate() -> bool {
    let kind = session::backend_type();
    let writes = matches!(kind, pg_sys::BackendType::B_BACKEND | pg_sys::BackendType::B_BG_WORKER);
    writes && database::in_cluster_database()
}
