//! How a scan under an Append waits for its chunk without holding up the others.

use std::rc::Rc;

use pg::Error;
use pgrx::pg_sys;

use super::ScanState;
use super::run::not_running;
use crate::session::{self, Slot, Waiting};

#[allow(unsafe_code)]
impl ScanState {
    /// Forgets who waits for the pending chunk.
    pub fn clear_waiting(&mut self) {
        if let Some(run) = &mut self.run {
            run.waiting = None;
        }
    }

    /// Records who waits for the pending chunk. False at the end of the scan.
    ///
    /// # Safety
    /// `request` lives as long as this state.
    pub unsafe fn register_waiting(
        &mut self,
        request: *mut pg_sys::AsyncRequest,
    ) -> Result<bool, Error> {
        let run = self.run.as_mut().ok_or_else(not_running)?;
        if run.is_exhausted {
            return Ok(false);
        }
        let ticket = run.pending.ok_or_else(not_running)?;
        // SAFETY: `request` lives as long as this state, which owns the `Waiting`.
        let waiting = unsafe { Waiting::new(ticket, request) };
        run.slot.lease()?.add_waiting(&waiting);
        run.effort.begin_to_wait();
        run.waiting = Some(waiting);
        Ok(true)
    }

    /// The socket to watch for the pending chunk and the events to watch for;
    /// none if a sibling with an earlier chunk watches it.
    pub fn socket_to_watch(&self) -> (i32, u32) {
        let watch = || {
            let run = self.run.as_ref()?;
            let mine = run.waiting.as_ref()?;
            let mut session = run.slot.try_lease().ok()??;
            let comes_first = session
                .waiting()
                .iter()
                .filter(|w| w.is_sibling_of(mine) && session.connection.is_owed(w.ticket))
                .all(|w| mine.ticket <= w.ticket);
            comes_first.then(|| {
                session.connection.watch();
                session.connection.socket_to_watch()
            })
        };
        watch().unwrap_or((-1, 0))
    }

    /// Sends pending output and reads what has arrived, without blocking.
    pub fn receive(&mut self) -> Result<(), Error> {
        let run = self.run.as_ref().ok_or_else(not_running)?;
        let mut session = run.slot.lease()?;
        session.connection.flush();
        session.connection.receive();
        Ok(())
    }
}

/// A request that waits in `append` and whose chunk has arrived, or never will, in
/// whatever session; null if there is none but `but`.
pub fn ready_request(
    append: *mut pg_sys::PlanState,
    but: *mut pg_sys::AsyncRequest,
) -> *mut pg_sys::AsyncRequest {
    let find = |slot: &Rc<Slot>| {
        let mut session = slot.try_lease().ok()??;
        let waiting = session.waiting();
        let connection = &session.connection;
        let has_news = |w: &&Rc<Waiting>| {
            w.is_in(append)
                && w.request() != but
                && (connection.is_done(w.ticket) || connection.lost().is_some())
        };
        waiting.iter().find(has_news).map(|w| w.request())
    };
    session::slots().iter().find_map(find).unwrap_or(std::ptr::null_mut())
}
