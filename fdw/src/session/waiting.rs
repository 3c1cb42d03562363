//! Scans of Async Append that wait for a session.
#![allow(unsafe_code)]

use std::rc::Rc;

use pgrx::pg_sys;

use crate::transport::Ticket;

/// A request that waits for a chunk. Its scan owns it, so that it goes with the
/// scan's memory; the session only knows of it.
pub struct Waiting {
    /// The ticket of the awaited chunk.
    pub ticket: Ticket,
    request: *mut pg_sys::AsyncRequest,
    requestor: *mut pg_sys::PlanState,
}

impl Waiting {
    /// Creates the entry for a request whose chunk has this ticket.
    ///
    /// # Safety
    /// `request` outlives the result.
    pub unsafe fn new(ticket: Ticket, request: *mut pg_sys::AsyncRequest) -> Rc<Waiting> {
        // SAFETY: `request` is valid and outlives the result.
        Rc::new(Waiting { ticket, request, requestor: unsafe { (*request).requestor } })
    }

    /// The waiting request.
    pub fn request(&self) -> *mut pg_sys::AsyncRequest {
        self.request
    }

    /// False after a rescan of the Append, which in some releases of PostgreSQL drops its requests unanswered.
    pub fn is_pending(&self) -> bool {
        // SAFETY: the request outlives this.
        unsafe { (*self.request).callback_pending }
    }

    /// True if both wait in the same Append.
    pub fn is_sibling_of(&self, other: &Waiting) -> bool {
        self.is_in(other.requestor)
    }

    /// Whether the request waits in `append`.
    pub fn is_in(&self, append: *mut pg_sys::PlanState) -> bool {
        self.requestor == append
    }
}
