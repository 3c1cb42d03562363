//! Buffers the rows of one relation and sends many at a time, for COPY and for an INSERT whose rows are not read back.
//! A reply is awaited only before the relation's next rows are sent, or at the end, so that this server and the owners
//! of several leaves all work in parallel.
//!
//! To a node they go by the COPY protocol; to a foreign server, which may have a view, a rule or row security there, as
//! INSERT of several rows.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg::Error;
use pgrx::pg_sys;

use super::copy::CopyIn;
use super::state::ModifyState;
use crate::session::{self, Statement};
use crate::transport::Ticket;

/// The first rows of a relation are sent at this many bytes, so that its owner
/// has something to do soon; each time after that at twice as many.
const FIRST_BYTES: usize = 32 * 1024;
/// The largest size at which a relation's rows are sent.
const MOST_BYTES: usize = 256 * 1024;
/// What the rows of all relations may occupy, roughly, before they are sent.
const ALL_BYTES: usize = 32 * 1024 * 1024;
/// Below this, what is done once for each COPY costs more than its rows.
const FEWEST_BYTES: usize = 8 * 1024;

thread_local! {
    /// The modifications that may have unsent rows.
    static BUFFERING: RefCell<Vec<Buffering>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone, Copy)]
struct Buffering {
    estate: *mut pg_sys::EState,
    state: *mut ModifyState,
}

/// Rows composed and not sent.
pub struct Buffer {
    /// How rows are encoded for COPY; `None` if they are sent by INSERT.
    pub copy: Option<CopyIn>,
    rows: usize,
    limit: usize,
}

impl Buffer {
    /// Creates an empty buffer.
    pub fn new(copy: Option<CopyIn>) -> Buffer {
        Buffer { copy, rows: 0, limit: FIRST_BYTES }
    }
}

/// Rows that were sent and whose reply has not been checked.
pub struct InFlight {
    ticket: Ticket,
    statement: Statement,
    /// For COPY, the number of each row in the user's input.
    origins: Vec<u64>,
}

/// Registers a state that buffers rows. The state unregisters itself when it is dropped.
///
/// # Safety
/// `state` is in its final place; `estate` is that of the statement.
pub unsafe fn register(state: *mut ModifyState, estate: *mut pg_sys::EState) {
    BUFFERING.with(|buffering| buffering.borrow_mut().push(Buffering { estate, state }));
}

/// Unregisters a state that is being dropped.
pub fn unregister(state: *const ModifyState) {
    // Called by Drop: never panics. No borrow outlives a statement above.
    let _ = BUFFERING.try_with(|buffering| {
        if let Ok(mut buffering) = buffering.try_borrow_mut() {
            buffering.retain(|h| !std::ptr::eq(h.state, state));
        }
    });
}

/// Sends what all relations of a statement have collected, without waiting for
/// the answers.
///
/// # Safety
/// `estate` is that of a running statement, and no reference to one of its
/// states is alive.
pub unsafe fn send_all(estate: *mut pg_sys::EState) -> Result<(), Error> {
    // SAFETY: a state unregisters itself when it is dropped, and no reference to it is alive.
    take_states(estate).into_iter().try_for_each(|state| unsafe { (*state).send_buffer() })
}

/// Sends the last rows of a statement and waits for the answers, which `ExecutorEnd` would do otherwise.
///
/// # Safety
/// `estate` is that of a statement that has been finished, and no reference to one of its states is alive.
pub unsafe fn flush_inserts(estate: *mut pg_sys::EState) -> Result<(), Error> {
    let states = take_states(estate);
    // SAFETY: a state unregisters itself when it is dropped, and no reference to it is alive.
    unsafe {
        states.iter().try_for_each(|state| (**state).send_buffer())?;
        states.iter().try_for_each(|state| (**state).await_rows())
    }
}

/// Unregisters the states of a statement, and returns them.
fn take_states(estate: *mut pg_sys::EState) -> Vec<*mut ModifyState> {
    BUFFERING.with_borrow_mut(|all| {
        all.extract_if(.., |it| it.estate == estate).map(|it| it.state).collect()
    })
}

impl ModifyState {
    /// Adds a row to the buffer, and sends the buffer when it is full.
    ///
    /// # Safety
    /// `row` is a filled slot of the relation.
    pub unsafe fn buffer_row(&mut self, row: *mut pg_sys::TupleTableSlot) -> Result<(), Error> {
        // SAFETY: `row` is a filled slot of the relation, and an INSERT needs no plan row.
        unsafe { self.compose(row, std::ptr::null_mut())? };
        let (composed, batch_size) = (self.composed(), self.batch_size);
        let Some(buffer) = &mut self.buffer else { return Ok(()) };
        buffer.rows += 1;
        let is_full =
            composed >= buffer.limit || buffer.copy.is_none() && buffer.rows >= batch_size;
        if is_full {
            let buffering = BUFFERING.with(|buffering| buffering.borrow().len()).max(1);
            let share = (ALL_BYTES / buffering).clamp(FEWEST_BYTES, MOST_BYTES);
            buffer.limit = (buffer.limit * 2).min(share);
            self.send_buffer()?;
        }
        Ok(())
    }

    /// Sends what is collected and waits for all answers.
    pub fn flush_buffer(&mut self) -> Result<(), Error> {
        self.send_buffer()?;
        self.await_rows()
    }

    /// Sends what is collected, once the rows before them have arrived.
    fn send_buffer(&mut self) -> Result<(), Error> {
        let (rows, origins) = match &mut self.buffer {
            Some(buffer) => {
                let origins = buffer.copy.as_mut().map(CopyIn::take_origins);
                (std::mem::take(&mut buffer.rows), origins.unwrap_or_default())
            }
            None => return Ok(()),
        };
        if rows > 0 {
            self.await_rows()?;
            let (ticket, statement) = self.send(rows)?;
            self.in_flight = Some(InFlight { ticket, statement, origins });
        }
        Ok(())
    }

    fn await_rows(&mut self) -> Result<(), Error> {
        let Some(sent) = self.in_flight.take() else { return Ok(()) };
        match (session::collect(&self.slot, sent.ticket, &sent.statement), &self.buffer) {
            (Ok(_), _) => Ok(()),
            (Err(error), Some(Buffer { copy: Some(copy), .. })) => {
                Err(copy.explain(error, &sent.origins))
            }
            (Err(error), _) => Err(error),
        }
    }
}
