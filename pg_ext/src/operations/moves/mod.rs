//! Moving partitions between nodes while they are in use.
//!
//! The driver (`driver`) asks what is there, has the source and the destination
//! do the next step (`work`), and at last runs the switch (`switch`), one
//! distributed transaction over all nodes.

mod blockers;
mod catch_up;
mod copy;
mod cutover;
mod destination;
mod driver;
pub mod leftovers;
mod lost;
mod pause;
mod pins;
mod rebalance_goal;
mod source;
mod sql;
mod work;

pub use cutover::{apply, apply_promotion};
pub use driver::{Driver, abandon, have_done, keep_users_off};
pub use lost::recreate_partition;
pub use pins::{forget_pins_to, note_pin, pins_for_newcomer, take_pin_back};
pub use rebalance_goal::{Wanted, plan_moves};
pub use sql::{drain, rebalance_all};
pub use work::is_mover;
