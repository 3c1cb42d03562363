//! Transactions that change the schema, decided by the metadata log.
//!
//! The coordinator takes the DDL lock. Every participant first applies what was decided before, then inserts a marker.
//! After PREPARE the whole change is appended, and the log's answer decides. Each node's DDL queue then commits what is
//! prepared there, skips what the marker says is done, and runs the rest. The rules are in `cluster::ddl_log`.

pub mod applied;
pub mod cutover_record;
mod decision;
pub mod dependencies;
mod lock;
pub mod other_than_logs;
mod other_work;
mod participants;
mod receive;
pub mod send;
mod sql;
pub mod table_locks;
pub mod token;
mod transaction;
mod unreachable;

pub use applied::{done_here, has_applied, note_position, wait_for};
pub use decision::{at_subtransaction, at_transaction, may_roll_back_prepared, prepared_under};
pub use lock::{CheckAfterWait, check_after_wait, lock_ddl, recheck_after_wait};
pub use other_work::{note_other_work, note_query, note_utility};
pub use participants::{
    has_left_out, missing_members, need_every_member, present, send_to_all_while,
};
pub use receive::begin;
pub use sql::is_replaying;
pub use token::is_wanted;
pub use transaction::{
    begin_sequence, current, declare_cleanup, end_sequences, is_cleanup, is_going_on,
};
