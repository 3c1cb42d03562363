//! Failures as values, and the one border where a value becomes an `ereport`.
//!
//! Everything below the callbacks returns [`Error`]. Nothing there raises, so
//! no `RefCell` borrow, lease or buffer is ever jumped over.

mod border;
mod fields;
mod kinds;
mod remote;
pub mod report;
mod sqlstate;

pub use border::{callback, emit, quietly, raise};
pub use fields::{ErrorFields, note_error};
pub use kinds::Error;
pub use remote::RemoteError;
pub use sqlstate::SqlState;
