//! What the gateway decides, from bytes to bytes. Nothing here has a socket or a clock.

mod hash;
pub mod opening;
pub mod relay;
pub mod routes;
pub mod scram;
pub mod statements;
mod text;
pub mod wire;
