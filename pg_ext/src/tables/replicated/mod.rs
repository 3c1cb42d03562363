//! Replicated tables: ordinary tables with the same rows on every node.
//!
//! A statement that writes one takes the table's writer lock on its home node
//! (`lock`) before it touches a row, writes its own copy as any table, and
//! afterwards hands what it changed to the other nodes (`ship`), inside the
//! same distributed transaction. There the changes are made row by row below
//! the executor (`apply`): constraints hold, users' triggers do not fire again.

mod activation;
pub mod apply;
mod by_content;
mod catch_up;
pub mod compare;
mod epoch;
mod for_update;
mod initial_copy;
mod key;
pub mod key_changes;
mod key_locks;
pub mod late_actions;
mod late_keys;
mod lock;
mod lock_release;
mod missed;
pub mod overlap;
pub mod partitioned_transition;
pub mod partitions;
pub mod portable;
pub mod referrers;
pub mod registration;
mod serving;
pub mod ship;
mod skip_locked;
pub mod statement_locks;
pub mod unsent;

pub use apply::{apply_own, is_applying};
pub use catch_up::{OwnedCopy, bring_up_to_date, catch_up, copies_and_sources};
pub use compare::{hexadecimal, send_again};
pub use epoch::{check_before_decision, check_before_prepare, end_writing};
pub use for_update::{lock_in_all_copies, locks_for_update};
pub use initial_copy::{InitialCopy, act_as, block_writers};
pub use key::{Key, each_unique_index};
pub use lock::{at_subtransaction, before_change, lock_at_once, lock_table};
pub use missed::{check_copy, renew_snapshot_after_catch_up};
pub use overlap::end_statement;
pub use partitions::{
    is_partitioned, parent_in, parents_first, root_of, with_partitions, with_rows,
};
pub use registration::{own_triggers, register, restore_triggers};
pub use ship::{all_rows, changes, present_rows};
pub use statement_locks::{
    before_statement, before_truncate, concerns, needs_writer_lock, skip_locked_rows,
};
pub use unsent::{may_read_elsewhere, record_planning};
