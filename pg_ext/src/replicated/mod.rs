//! Replicated tables: ordinary tables with the same rows on every node.
//!
//! A statement that writes one takes the table's writer lock on its home node
//! (`lock`) before it touches a row, writes its own copy as any table, and
//! afterwards hands what it changed to the other nodes (`ship`), inside the
//! same distributed transaction. There the changes are made row by row below
//! the executor (`apply`): constraints hold, users' triggers do not fire again.

mod alter;
mod apply;
mod by_content;
mod compare;
mod copying;
mod definition;
mod epoch;
mod for_update;
mod key;
mod key_changes;
pub mod late_actions;
mod late_keys;
mod letting_go;
mod lock;
mod missed;
mod overlap;
mod partitions;
mod pinned;
pub mod portable;
mod referrers;
mod returning;
mod ship;
mod skipping;
mod sorting;
mod standing;
mod starting;
mod transition;
mod triggers;
mod turning;
mod unsent;

pub use alter::{
    check_alter, check_if_referenced, check_key_values, check_referenced, check_result,
    is_referenced,
};
pub use apply::{apply_own, is_applying};
pub use compare::{hexadecimal, send_again};
pub use copying::{Copying, hold_writers};
pub use definition::{
    CreatedReplicated, before_create, definition_for_others, own_triggers, register,
    restore_triggers,
};
pub use epoch::{check_before_decision, check_before_prepare, end_writing};
pub use for_update::{lock_in_all_copies, locks_for_update};
pub use key::Key;
pub use lock::{at_subtransaction, before_change, lock_at_once, lock_table};
pub use missed::{check_copy, see_what_was_missed};
pub use overlap::end_statement;
pub use partitions::{
    is_partitioned, parent_in, parents_first, root_of, with_partitions, with_rows,
};
pub use returning::{bring_up_to_date, catch_up};
pub use ship::{all_rows, changes, present_rows};
pub use starting::{
    before_statement, before_truncate, concerns, is_referential_check, needs_writer_lock,
    pass_over_locked,
};
pub use transition::Rows;
pub use turning::{replicate, replicate_under};
pub use unsent::{may_read_elsewhere, note_planning};
