//! Foreign keys whose rows may be on other nodes than those they reference.
//!
//! PostgreSQL checks a foreign key of a partition against tables of its own node. Where that is not enough (`scope`),
//! the constraint gets our triggers instead of PostgreSQL's, on the parents and the local partitions (`create`). They
//! record new references, and referenced rows that are deleted or changed (`trigger`, `pending`). At the end of the
//! statement, or of the transaction if the constraint is deferred, these are processed together (`enforcement`): nodes
//! are asked which keys they have (`lookup`), and ordinary statements change the referencing rows (`actions`).
//!
//! What is asked is never which row was changed, but whether there are rows now that have a key, and rows
//! that reference it. So it does not matter what else has become of a row meanwhile.
//!
//! For a write via the parent, the same actions serve `colocated` keys, in place of PostgreSQL's `built_in` ones.
//! They also serve keys to replicated tables that have `moving_actions`, and those whose actions would be `delegated`.

mod actions;
pub mod built_in;
mod cache;
mod canonical;
mod colocated;
mod create;
mod delegated;
mod disabled;
mod enforcement;
mod histories;
mod key;
mod lookup;
mod moved;
pub mod moving_actions;
mod partitions;
mod pending;
mod scope;
mod trigger;
mod validation;
mod violation;

use crate::txn::statement_snapshot;

pub use colocated::ColocatedActions;
pub use create::{
    create_triggers, drop_triggers_of, has_cross_node_key, update_all_triggers, update_triggers,
};
pub use delegated::has_delegated_action;
pub use disabled::{
    disable_new_triggers, has_disabled_keys, refuse_disabled_keys, set_keys_enabled,
};
pub use enforcement::{enforce_pending, is_acting};
pub use key::End;
pub use pending::{at_subtransaction, at_transaction, has_pending_changes, leave_to_statement};
pub use scope::{
    has_constraint_across_rows, has_constraint_on_nodes, has_key_to_replicated, has_keys_on_nodes,
    has_moving_action, key_against_moves, key_with_action_on, range_column_under_keys,
    references_itself, restore_triggers, stays_on_a_node,
};
pub use trigger::record_move;
pub use validation::{check_after_bulk_change, check_new};
pub use violation::add_violation_fields;

/// Registers what foreign keys need; once, at load.
pub fn init() {
    cache::init();
    statement_snapshot::init();
}
