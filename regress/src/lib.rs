//! Clusters under test: what the tests in `regress/tests` are written with.
//!
//! - [`TestCluster`]: real servers, started and thrown away by shardmanctl;
//! - [`Installed`]: servers as initdb makes them;
//! - [`Session`]: a client of one node, every call bounded in time;
//! - [`Suite`]: PostgreSQL's own `pg_regress` on the files in `regress/suites`;
//! - [`Balancer`]: one address for all nodes, for programs of others;
//! - [`Proxy`]: what nodes say to each other, counted, held, delayed or cut;
//! - [`Failpoint`]: stops a server process at a named place;
//! - [`history`]: what concurrent transactions saw, and what is wrong with it;
//! - [`linearizability`]: whether concurrent operations look as if each had happened at once;
//! - [`random`]: generated statements, compared with one PostgreSQL;
//! - [`jobs`]: waiting for jobs of a cluster;
//! - [`eventually`]: waiting for a state that nothing announces.

mod account;
mod admission;
mod balancer;
pub mod certificates;
mod cluster;
#[cfg(test)]
mod column_levels;
mod dispatcher;
#[cfg(test)]
mod errors;
mod failpoint;
mod gateway;
mod harm;
pub mod history;
mod installed;
pub mod jobs;
mod keys;
#[cfg(test)]
mod layers;
mod like_users;
#[cfg(test)]
mod limits;
pub mod linearizability;
#[cfg(test)]
mod links;
mod logs;
mod originals;
mod outcome;
mod paused;
mod pg_regress;
mod places;
mod ports;
mod proxy;
pub mod random;
mod schemas;
mod session;
mod times;
mod wait;

pub use balancer::Balancer;
pub use cluster::{CutOff, Lost, Shape, TestCluster};
pub use failpoint::Failpoint;
pub use gateway::Gateway;
pub use harm::{end_sessions, kill_backend};
pub use installed::Installed;
pub use keys::{key_on_node, keys_on_node};
pub use like_users::{ODD_COLUMN, ODD_TABLE, ORDINARY_ROLE};
pub use outcome::Outcome;
pub use paused::PausedProcess;
pub use pg_regress::Suite;
pub use places::{caseless_collation, has_icu, pg_config, shardmanctl};
pub use proxy::{Moment, Proxy, Stop};
pub use schemas::schemas_are_equal;
pub use session::{Answer, Session, db_error, is_refusal};
pub use wait::{eventually, poll_slowly};
