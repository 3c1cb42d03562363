//! What shardman decides, as pure functions of their input.
//!
//! Nothing here does I/O, reads a clock or links a PostgreSQL symbol, so every
//! decision of the cluster is a unit test that runs in microseconds.
#![forbid(unsafe_code)]
// Protocols run in one thread, in backends and in tests, so no future has to be `Send`.
#![allow(async_fn_in_trait)]

pub mod advisory;
pub mod coming_from;
pub mod commit;
pub mod conninfo;
pub mod ddl;
pub mod ddl_log;
pub mod deadlock;
mod digits;
pub mod environment;
pub mod gateway;
pub mod identifier;
mod identity;
mod ids;
pub mod jobs;
pub mod lease;
pub mod links;
mod log_limits;
pub mod metadata;
#[cfg(test)]
mod parser_properties;
pub mod protocol;
pub mod rebalance;
pub mod recovery;
pub mod redistribution;
pub mod replication;
pub mod restored_server;
pub mod row_log;
pub mod schemas;
mod secrets;
mod server_description;
pub mod sharding;
pub mod sizing;
pub mod sql_text;
pub mod standby_sync;
pub mod supervisor;
mod trigger_body;
pub mod txn;
pub mod verification;
mod voters;

pub use identity::{Credential, Identity};
pub use ids::{
    ClusterId, LogIndex, NodeId, PartitionNumber, SequenceId, SystemIdentifier, TableId, TokenId,
};
pub use log_limits::LogLimits;
pub use secrets::without_passwords;
pub use server_description::{Mismatch, ServerDescription};
pub use trigger_body::{assigns_field, lets_rows_pass, minds_its_row_only, names_used};
pub use voters::{
    FEW_VOTERS, LogMember, VoterChange, has_majority_without, next_leader, next_voter_change,
};
