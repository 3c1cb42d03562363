//! This node: its identity, its incarnation, whether it may serve clients, and its client of the metadata
//! log.

pub mod address;
pub mod backend_slot;
mod certificate;
pub mod credential;
pub mod description;
mod disk;
pub mod files;
pub mod identity;
pub mod incarnation;
mod interrupted_promotion;
pub mod log_append;
pub mod log_client;
pub mod member_list;
pub mod origin;
pub mod outages;
pub mod outlooks;
pub mod role;
pub mod secrets;
pub mod serving;
pub mod session_kind;
pub mod session_settings;
mod sizing;
pub mod unconfirmed_commits;
pub mod worker;
