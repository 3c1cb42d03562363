//! Second phases that a backend left unfinished: no snapshot of the cluster is
//! taken until recovery has carried them out.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use pg::wait::WaitEvent;

use super::memory::gate;
use crate::timeouts::SETTLEMENT_POLL_INTERVAL;

/// Records that a participant has not acknowledged a commit of this node, and returns the incident's number. Called
/// before the gate is left. Raises no error.
pub fn note_incident() -> u64 {
    gate().map_or(0, |gate| gate.incident.fetch_add(1, SeqCst) + 1)
}

/// The number of the latest incident.
pub fn last_incident() -> u64 {
    gate().map_or(0, |gate| gate.incident.load(SeqCst))
}

/// Records that recovery has finished everything up to this incident.
pub fn settle(incident: u64) {
    if let Some(gate) = gate()
        && gate.settled.fetch_max(incident, SeqCst) < incident
    {
        gate.broadcast();
    }
}

/// Waits until recovery has finished what was left at an incident, or the
/// deadline; true if it has. For COMMIT callbacks too, where interrupts are held
/// off.
pub fn await_settlement(incident: u64, deadline: Instant) -> bool {
    let Some(gate) = gate() else { return true };
    gate.wait_until(WaitEvent::Snapshot, deadline, SETTLEMENT_POLL_INTERVAL, || {
        gate.settled.load(SeqCst) >= incident
    })
}
