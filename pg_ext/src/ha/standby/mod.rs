//! A node's standby: a streaming standby of its server that takes the node's place when
//! the log has marked the node down.
//!
//! One background worker (`crate::keeper`) does both sides. On a node's server (`in_sync`) it
//! has commits wait for the standby, tells the log whether they do, and ends clients' sessions
//! when another server may get the place. On a standby (`taking_over`) it asks the other nodes
//! for the place, and promotes the server when the log has given it. What to do when is in
//! `cluster::standby_sync` and `cluster::metadata`; the rest of the way is that of every copy
//! that takes a node's place.
//!
//! The wait of a commit (`commits`) is kept from ending early (`interrupts`, `unconfirmed`) and from
//! never ending (`catalog_locks`).

mod fence;
mod in_sync;
mod promotion;
mod receiver;
mod sql;
mod switchover;

pub use fence::{is_watched, refuse_clients, watch_logins};
pub use in_sync::Watch;
pub use promotion::until_promoted;
