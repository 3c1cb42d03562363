//! The node: a member of the cluster, or not yet one.

mod forwarding;
mod introduction;
mod keeping;
mod leading;
mod member;
mod membership;
mod pauses;
mod reachable;
mod receive;
mod restoring;
mod routing;
mod row_logs;
mod service;
mod status;
mod taking_back;
mod transfer;
mod watching;

pub(crate) use member::Member;
pub use membership::MAX_VOTERS;
pub(crate) use service::Service;
pub use transfer::release_lease;
