//! The gate's place in shared memory.

use pg::shared_memory::Shared;
use pgrx::prelude::*;

use super::in_doubt_checks::InDoubtChecks;
use super::state::Gate;

/// This node's gate.
// SAFETY: `make` writes a valid Gate.
#[allow(unsafe_code)]
pub static GATE: Shared<Gate> = unsafe { Shared::made(c"shardman gate", make) };

/// SAFETY: `place` is fresh memory of the right size.
#[allow(unsafe_code)]
unsafe fn make(place: *mut Gate) {
    // SAFETY: `place` is fresh shared memory of the size of a Gate.
    unsafe {
        place.write(Gate::new());
        pg_sys::ConditionVariableInit((*place).moved.get());
    }
}

/// The gate; `None` before shared memory was set up.
pub fn gate() -> Option<&'static Gate> {
    GATE.get()
}

/// The schedule of checks for participants in doubt; `None` before shared memory was set up.
pub fn in_doubt_checks() -> Option<&'static InDoubtChecks> {
    gate().map(|gate| &gate.in_doubt_checks)
}
