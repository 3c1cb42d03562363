//! Statements and settings of other systems. `cluster::coming_from` parses them, and this module executes them.

mod hints;
mod pg_shardman;
pub mod polarx_direct;
pub mod polarx_server;
mod servers;
pub mod settings;

pub use hints::add_hint;
