//! Copying a partition to another node. The *copy* is the target table of the transfer: it replaces the partition
//! (`crate::operations::moves`) or becomes its replica (`crate::ha::replicas`).
//!
//! Redistribution and replicated tables share the catch-up loop, the spool and the writing of single rows.

mod applier;
mod attach;
mod batches;
mod by_content;
mod change_source;
mod checks;
mod executor;
mod identity;
mod input;
mod publications;
mod settings;
mod slots;
mod spool;
mod table;
mod throttle;
mod writer;

pub use applier::ChangeApplier;
pub use attach::{Bound, index_name, set_schema};
pub use batches::{read_batch, write_batch};
pub use change_source::ChangeSource;
pub use checks::{checks_of, drop_refusing_checks};
pub use executor::RowExecutor;
pub use identity::{
    create_lookup_index, ensure_replica_identity, has_full_identity, has_generated, has_key,
    set_replica_identity,
};
pub use input::with_base_types;
pub use publications::{drop_emptied_publications, drop_publication, has_publication};
pub use settings::set_apply_settings;
pub use slots::{create_slot, drop_slot, flush_wal, lock_leftovers, wait_for_running_transactions};
pub use spool::Spool;
pub use table::{align_settings, make_like_parent};
pub use throttle::Throttle;

/// A condition on `pg_class AS c`: whether the table may have been truncated since the snapshot of the query. That
/// snapshot then sees no rows, although the changes that follow it refer to them.
pub const HAS_NEW_FILE: &str =
    "c.relfilenode OPERATOR(pg_catalog.<>) pg_catalog.pg_relation_filenode(c.oid)";
