//! Copies of partitions on other nodes, whether they are about to take their places (`crate::moving`)
//! or stay beside them (`crate::replicas`).

mod attach;
mod changes;
mod checks;
mod identity;
mod input;
mod slots;
mod table;
mod throttle;

pub use attach::{Bound, index_name, rename_array_type, rename_taken_indexes};
pub use changes::{execute, mark_generated, set_up};
pub use checks::{checks_of, drop_refusing_checks};
pub use identity::{has_generated, has_key, identify, make_finder, tell_rows_apart};
pub use input::{Input, with_base_types};
pub use slots::{
    create_slot, drop_slot, flush_all, lock_leftovers, sleep, wait_for_running_transactions,
};
pub use table::make_like_parent;
pub use throttle::Pace;
