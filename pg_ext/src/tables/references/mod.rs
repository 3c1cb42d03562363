//! Foreign keys whose rows may be on other nodes than those they reference.
//!
//! PostgreSQL checks a foreign key of a partition against tables of its own node. Where that will not do
//! (`scope` says so) the parents' constraint has triggers of ours instead of PostgreSQL's own,
//! on the parents and on the partitions that are here (`making`). They note rows that reference others, and referenced rows
//! that go or change (`trigger`, `noted`). At the end of the statement, or of the transaction if the constraint is
//! deferred, what was noted is settled together (`settling`): nodes are asked which keys they have
//! (`looking`), and referencing rows are changed by ordinary statements (`acting`).
//!
//! What is asked is never which row was changed, but whether there are rows now that have a key, and rows
//! that reference it. So it does not matter what else has become of a row meanwhile.

mod actions;
mod cache;
mod canonical;
mod create;
mod enforcement;
mod histories;
mod key;
mod lookup;
mod partitions;
mod pending;
mod scope;
mod trigger;
mod validation;
mod violation;

use crate::txn::statement_snapshot;

pub use create::{align, align_all, concern, keep};
pub use enforcement::{is_acting, settle};
pub use pending::{are_noted, at_subtransaction, at_transaction, leave_to_statement};
pub use scope::{keep_lost, key_against_moves, key_with_action_on, stays_on_a_node};
pub use validation::check_new;
pub use violation::name_the_violated;

/// Registers what foreign keys need; once, at load.
pub fn init() {
    cache::init();
    statement_snapshot::init();
}
