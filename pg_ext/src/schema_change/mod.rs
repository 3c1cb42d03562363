//! Transactions that change the schema, decided by the metadata log.
//!
//! The coordinator takes the token, every node that takes part first applies
//! what was decided before, then inserts a marker, and after PREPARE the whole
//! change is appended: that answer decides. Each node's queue then commits what
//! is prepared there, skips what the marker says is done, and runs the rest.
//! The rules are in `cluster::metadata::ddl`.

mod applied;
mod begin;
mod decision;
mod other_work;
mod queue;
mod receive;
mod sql;
mod standing;
mod tell;
mod token;
mod transaction;
mod unreachable;

pub use applied::{done_here, note_position, wait_for};
pub use begin::lock_ddl;
pub use decision::{at_subtransaction, at_transaction, may_roll_back_prepared, prepared_under};
pub use other_work::{is_ours as is_own_work, note as note_other_work, note_query, note_utility};
pub use queue::register;
pub use receive::begin;
pub use sql::is_replaying;
pub use standing::{
    Standing, all_have, begin_to_serve, check_membership, check_query, check_utility, end_to_serve,
    has_follower_in_sync, has_standby, identities_had, is_confirmed, is_cut_off, is_serving,
    is_shut, is_standby, lease_term, let_in, may_lack_names, note_follower_in_sync,
    note_new_identity, note_outside, note_standby, note_version, renew_lease, serves_clients,
    shut_out, wait_for_names, wait_for_return, wait_until_confirmed, wait_until_served,
};
pub use tell::{
    is_job, missing_members, need_every_member, present, tell_all_beside, tell_present,
};
pub use token::is_wanted;
pub use transaction::{begin_sequence, current, end_sequences, is_going_on};
