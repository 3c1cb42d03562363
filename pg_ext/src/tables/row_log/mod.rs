//! Tables whose changes are carried by a row log: what users call a log.
//!
//! A statement first brings this node's copy up to what a majority knows (`reads`). What it changes is recorded as row
//! images (`capture`), and appended when the transaction commits (`commit`); the log's answer decides. Every node
//! applies the log in order (`applier`), the transaction's own node by the commit of the transaction itself, when its
//! turn has come. The rules are in `cluster::row_log`.

mod applier;
mod buffer;
mod capture;
mod commit;
mod copy;
mod fence;
mod keys;
mod launcher;
mod position;
pub mod progress;
mod reads;
mod references;
mod refusal;
mod sql;

pub use buffer::record_creation;
pub use capture::{after, before};
pub use commit::{at_subtransaction, at_transaction};
pub use copy::has_overruled_rows;
pub use fence::{
    before_addition, before_change, before_commit, before_drop, before_reference, fence,
    is_ready_for_change, quiesce, wait_for_fence,
};
pub use launcher::{Launcher, forget_logs};
pub use reads::{before_copy, before_statement, concerns, is_up_to_date, roll_forward_to};
pub use sql::{check_table, id_of};
