//! Moving partitions between nodes while they are in use.
//!
//! The driver (`driver`) observes the source and the destination, has them take the next step (`target`, `work`), does
//! the same for the partition's future replicas (`replica_targets`), and finally runs the cutover (`cutover`), one
//! distributed transaction over all nodes.

mod blockers;
mod catch_up;
mod copy;
mod cutover;
mod cutover_steps;
mod cutover_timer;
mod destination;
mod driver;
pub mod leftovers;
mod lost;
mod pins;
mod rebalance_goal;
mod replica_targets;
mod source;
mod sql;
mod target;
mod work;

pub use cutover::{apply, apply_promotion};
pub use cutover_steps::lock_partition;
pub use driver::{Driver, abandon};
pub use lost::recreate_partition;
pub use pins::{forget_pins_to, pins_for_newcomer, record_pin, restore_pin};
pub use rebalance_goal::plan_moves;
pub use sql::{drain, rebalance_all};
pub use target::run_work;
pub use work::is_mover;
