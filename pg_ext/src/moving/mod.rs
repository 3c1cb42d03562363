//! Moving partitions between nodes while they are in use.
//!
//! The driver (`driver`) asks what is there, has the source and the destination
//! do the next step (`work`), and at last runs the switch (`switch`), one
//! distributed transaction over all nodes.

mod catch_up;
mod copy;
mod destination;
mod driver;
pub mod leftovers;
mod lost;
mod obstacles;
mod old_snapshots;
mod pause;
mod pins;
mod refuse;
mod source;
mod sql;
mod switch;
mod wanted;
mod work;

pub use driver::{Driver, abandon, have_done, keep_users_off};
pub use lost::apply as recreate_partition;
pub use old_snapshots::{check_snapshot, check_snapshot_of_copy, may_be_old};
pub use pins::{
    NewPartitionsHere, check_place, forget_pins_to, nodes_for_new_partitions, note as note_pin,
    pins, pins_for_newcomer, take_back as take_pin_back,
};
pub use refuse::{
    has_gone_on, in_use, not_while_moving, table_not_on_the_move, tables_not_while_moving,
};
pub use sql::{drain, rebalance_all};
pub use switch::{apply, apply_promotion};
pub use wanted::{Wanted, plan_moves};
pub use work::is_mover;
