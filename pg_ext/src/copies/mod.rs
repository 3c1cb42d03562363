//! Copies of partitions on other nodes, whether they are about to take their places (`crate::moving`)
//! or stay beside them (`crate::replicas`).

mod changes;
mod leaves;
mod pace;
mod slots;

pub use changes::{execute, mark_generated, set_up};
pub use leaves::{
    Leaf, find, leaves, leaves_of, lock_all, lock_leaves, owner_of, part_name, partition_of,
    role_name,
};
pub use pace::Pace;
pub use slots::{create_slot, drop_slot, lock_leftovers, sleep};
