//! Unique keys without the distribution columns.
//!
//! Such a key is an ordinary unique index, which compares the rows of each partition. For those of different partitions
//! it has a sharded table of its own in the schema `shardman_unique`, distributed by the key (`create`). That holds the
//! key and the distribution columns of each row, its *entry*, and is written in the same transaction: a trigger of
//! ours, which has the name of the index, records what rows mean for the key (`changes`), and the end of the statement
//! writes the entries (`flush`), or that of the transaction if the key is deferred (`deferral`).
//!
//! Statements about a value of the key look up in that table which partition its row is in (`lookup`). So does INSERT
//! with ON CONFLICT (`arbiters`, `conflict`).

mod arbiters;
mod changes;
mod claims;
mod conflict;
mod create;
mod deferral;
mod entry;
mod flush;
mod key;
mod lookup;
mod missing;
mod proposed;
mod queries;
mod statements;
mod trigger;

pub use arbiters::{arbitrate_inserts, needs_finished_rows};
pub use changes::{at_subtransaction, at_transaction, has_pending_changes, leave_to_statement};
pub use claims::is_arbitrating;
pub use conflict::arbitrate_row;
pub use create::{
    computes_key_from, drop_keys, enforce_new_keys, forget_rows, has_keys, leave_out_triggers,
    rebuild, rebuild_after_truncate, tables_of_keys,
};
pub use flush::{
    end_statement, flush_statement, is_writing, rewrite_constraint_names, set_constraints,
};
pub use key::equality_of;
pub use lookup::{begin_planning, end_planning, to_look_up};
pub use statements::{KeyMaintenance, before, can_enforce_new_keys};
