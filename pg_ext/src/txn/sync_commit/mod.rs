//! Commits that wait for this node's followers: its standby, and the nodes that have replicas of its
//! partitions.

pub mod catalog_locks;
mod interrupts;
pub mod wait;
