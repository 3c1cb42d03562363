//! High availability: replicas of partitions, and standbys of whole nodes.

pub mod replicas;
pub mod standby;
