//! Delegated calls: a statement that only calls a function, and is all of its transaction, runs on the node of one of
//! its arguments.
//!
//! `shape` recognises such statements, `key` finds the node, `text` writes the statement for it, and `running` sends
//! that and gives its rows to the client. The extension says which functions are distributed, and is the other end.

mod key;
mod running;
mod shape;
mod text;

pub use key::KeyHash;
pub use running::{Declined, Distributed, run_elsewhere};
pub use shape::Call;
