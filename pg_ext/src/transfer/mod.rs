//! Copying a partition to another node. The *copy* is the target table of the transfer: it replaces the partition
//! (`crate::operations::moves`) or becomes its replica (`crate::ha::replicas`).

mod attach;
mod changes;
mod checks;
mod identity;
mod input;
mod slots;
mod table;
mod throttle;

pub use attach::{Bound, index_name, rename_array_type, rename_taken_indexes};
pub use changes::{execute, mark_generated, set_apply_settings};
pub use checks::{checks_of, drop_refusing_checks};
pub use identity::{
    create_lookup_index, ensure_replica_identity, has_generated, has_key, set_replica_identity,
};
pub use input::{Input, with_base_types};
pub use slots::{create_slot, drop_slot, flush_wal, lock_leftovers, wait_for_running_transactions};
pub use table::make_like_parent;
pub use throttle::Throttle;
