//! Parsing the statements of similar systems, and translating them into shardman's.
//!
//! - [`servers`]: cluster statements that PostgreSQL cannot parse.
//! - [`polarx_server`]: CREATE SERVER of polarx.
//! - [`hints`]: hints that lead from an error to shardman's equivalent.

pub mod hints;
pub mod polarx_server;
pub mod servers;
