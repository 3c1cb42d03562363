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

mod catalog_locks;
mod commits;
mod door;
mod in_sync;
mod interrupts;
mod receiver;
mod sql;
mod switch;
mod taking_over;
mod unconfirmed;

pub use catalog_locks::{at_transaction as check_catalog_locks, explain_timeout};
pub use commits::{
    at_transaction, before_record, before_utility, check_has_all, commit_locally, has_standby_all,
    is_unsure, wait_for_standby,
};
pub use door::{install as watch_logins, is_watched, refuse_clients};
pub use in_sync::Watch;
pub use taking_over::until_promoted;
pub use unconfirmed::{UNCONFIRMED, UNCONFIRMED_SETTING, define_setting, may_lack_commits};
