//! Rewrites errors while they are raised, so that they have the user's names and the real cause.

mod names;

use pg::error_context::set_observer;

use super::coming_from;
use crate::rpc::call_session;
use crate::txn::deadlock;
use crate::txn::sync_commit::catalog_locks;

/// Has every error of a backend pass through [`on_error`]. Called while the library is preloaded.
pub fn install() {
    set_observer(on_error);
}

/// Rewrites the open report. A frame without destructors.
#[allow(unsafe_code)]
unsafe fn on_error() {
    // SAFETY: called by errfinish with a report open.
    unsafe {
        deadlock::rewrite_cancel_error();
        catalog_locks::explain_timeout();
        names::rewrite_constraint_names();
        coming_from::add_hint();
        call_session::note_error();
    }
}
