//! What an administrator does to a cluster: adding and removing nodes, moving partitions, failover, restore
//! and verification.

pub mod functions;
pub mod job_kinds;
pub mod membership;
pub mod moves;
mod node_query;
pub mod receive;
mod repair;
mod restore_point;
mod verification;
