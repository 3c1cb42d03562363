//! Advisory locks of the cluster: on which nodes one is taken (`arbiters`), and the [protocol](crate::protocol) that
//! takes it and checks that it is still there (`steps`).

mod arbiters;
mod steps;

pub use arbiters::arbiters;
pub use steps::{
    Held, Locker, Nodes, Place, before_commit, check, restore_places, take_for_session,
    take_with_guards,
};
