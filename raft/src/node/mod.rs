//! The node: a member of the cluster, or not yet one.

mod announcements;
mod election;
mod forwarding;
mod introduction;
mod leader;
mod member;
mod membership;
mod pauses;
mod promotion;
mod reachable;
mod receive;
mod restore_folder;
mod restored_server;
mod routing;
mod row_logs;
mod service;
mod status;
mod supervisor;
mod transfer;

pub(crate) use member::Member;
pub(crate) use service::Service;
