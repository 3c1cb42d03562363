//! Managed DDL: what a user's statement about sharded tables does on every
//! node, and what is refused.
//!
//! A statement runs in three steps: `before` (checks, DDL lock, a rewritten
//! copy), PostgreSQL's own execution here, `Finish` (leaves, registration, and
//! the same on all other nodes inside the user's transaction).

pub mod alter_table;
pub mod common;
pub mod copy_freeze;
pub mod copy_out;
pub mod create_table;
pub mod deferral;
pub mod distribute;
pub mod drop;
pub mod foreign_keys;
pub mod guards;
pub mod index;
mod large_objects;
pub mod lock;
pub mod logical_replication;
pub mod maintenance;
mod objects;
pub mod own_extension;
pub mod propagation;
pub mod ranges;
mod redistribute;
pub mod replicated;
pub mod restore;
pub mod roles;
pub mod schemas;
pub mod sequences;
pub mod tablespace;
pub mod truncate;

pub use common::conversion::{check_session, storage_of};
pub use common::create_partitions::{attach, create_from_definition};
pub use common::partition_guard::{direct_change_error, is_off_limits};
pub use common::step::{Finish, Reach, Received, Step};
pub use drop::cascade::{before_drop, enter};
pub use foreign_keys::enforce_without_validation;
pub use large_objects::{after_large_object, explain_missing_large_object};
pub use lock::missed::check_missed_locks;
pub use objects::fields::check_field_change;
pub use propagation::broadcast::rows_here;
pub use redistribute::{ForeignKey, Online, try_online, watch_here};
pub use truncate::before_truncate_trigger;
