//! A node's standby: a streaming standby of its server that is promoted when the log has marked the node down.
//!
//! One background worker (`crate::workers::supervisor`) runs both sides. On the primary (`in_sync`) it makes commits
//! wait for the standby, records in the log whether they do, and ends clients' sessions when a failover is possible
//! (`fence`). On a standby (`promotion`) it asks the other nodes for permission, and promotes the server when the log
//! has granted it. The decisions are in `cluster::standby_sync` and `cluster::metadata`. After that the server proceeds
//! like any restored server that replaces a node's.
//!
//! The wait of a commit is in `crate::txn::sync_commit`.

mod fence;
mod in_sync;
mod promotion;
mod receiver;
mod sql;
mod switchover;

pub use fence::{is_watched, refuse_clients, watch_logins};
pub use in_sync::{FollowerMonitor, end_clients};
pub use promotion::wait_until_promoted;
