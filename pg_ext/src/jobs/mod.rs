//! Jobs: work that outlives the statement that asked for it, such as an index
//! built concurrently on all nodes.
//!
//! What the log keeps of them and who does what next is decided in
//! `cluster::jobs`. Each node has a *launcher*, a background worker that sees
//! every change of the log and starts a dynamic worker for a job that the node
//! drives and for a task that it was given. A worker that is killed, or whose
//! server is, is started again from what the log says; so each step of a kind
//! must stand being done twice, or half and then again.
//!
//! A new kind: a variant of [`cluster::jobs::JobKind`], a file in `kinds` that
//! implements [`kind::Kind`], and a line in [`kinds::of`].

mod driving;
mod held_up;
pub mod kind;
pub mod kinds;
mod launcher;
mod log;
mod older;
mod sql;
mod statistics;
mod submit;
mod sweep;
mod task;
mod top_level;
mod trouble;
mod work;
mod worker;

pub use kind::Tasking;
pub use kinds::{give_up_locks_soon, role_of, run_as};
pub use launcher::register;
pub use log::now;
pub use sql::remove_node;
pub use submit::{run, submit, submit_and_wait, submit_as, wait};
pub use trouble::is_passing;
pub use work::{end_orphans, in_transaction, outside, pause};
