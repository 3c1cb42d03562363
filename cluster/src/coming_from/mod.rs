//! What people write who come from systems like this one: read, and put into our words.
//!
//! - [`servers`]: statements of a cluster of servers that PostgreSQL cannot parse.
//! - [`polarx`]: options of CREATE TABLE; [`polarx_server`]: CREATE SERVER.
//! - [`hints`]: what leads from an error to the word for it here.

pub mod hints;
pub mod polarx_server;
pub mod servers;
