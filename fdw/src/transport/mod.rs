//! The wire protocol without blocking and without raising.
//!
//! A [`Connection`] is a state machine: requests are appended to its output in
//! any number, each ending in one ReadyForQuery, and their replies come back in
//! that order, each into a buffer of its own. Nothing here knows transactions
//! or PostgreSQL's errors; a wait that the user interrupts returns a value.

mod address;
mod cancel;
mod changes;
mod connection;
mod encrypted;
mod negotiation;
mod opening;
mod outage;
mod pool;
mod reply;
mod rows;
mod silence;
mod stream;
mod wait;

pub use address::Address;
pub use cancel::{CancelKey, cancel_until, request_cancel};
pub use changes::Changes;
pub use connection::{
    CALL_COMMITS, CALL_DECLINED, CHANGED_ROW, CONNECTION_SHORTAGE, CallReports, Connection,
    ConnectionsLeft, Ticket,
};
pub use opening::{Opening, OpeningError, Parameters};
pub use outage::{Outage, Phase, learn_outages_from};
pub use pool::{LONGEST_NOTE, PoolWait, close_idle, init_pool, take_from_pool};
pub use reply::Reply;
pub use rows::{RowBuffer, fields};
pub use silence::{end_watch, watch};
pub use stream::{Keepalive, wait_in_kernel};
pub use wait::{Interrupts, Readiness, Stop, pause_for, wait_for_any};
