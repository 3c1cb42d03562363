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
//! A new kind needs a variant of [`cluster::jobs::JobKind`], and in `crate::operations::job_kinds` a file that
//! implements [`kind::Kind`] and a line in `mod.rs`.

mod client_deadlock;
mod cutover;
pub mod driver;
pub mod errors;
pub mod kind;
pub mod log;
pub mod order;
mod sql;
pub mod submit;
pub mod task;
pub mod top_level;

pub use cutover::{role_of, run_as, set_short_lock_timeout};
pub use errors::is_transient;
pub use log::now;
pub use submit::{run, submit, submit_and_wait, submit_as, wait};
pub use task::RunningTask;
