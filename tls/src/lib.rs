//! Encrypted connections to PostgreSQL servers, as libpq means them.
//!
//! [`Options`] are the TLS keywords of a connection string, and produce a client's configuration. Callers with a tokio
//! runtime connect through `driver`. Callers with their own sockets drive a [`Handshake`] and then use [`Records`]: two
//! keys and two counters, which can be passed to another process with the socket.

mod certificate;
mod chain;
#[cfg(feature = "driver")]
pub mod driver;
mod goodbye;
mod handshake;
mod options;
mod records;
mod server;
#[cfg(test)]
mod tests;
mod verifier;

pub use certificate::end_point;
pub use goodbye::Goodbye;
pub use handshake::Handshake;
pub use options::{Binding, KEYWORDS, Mode, Options, Problem, Way};
pub use records::{Content, Keys, Records};
pub use rustls::ClientConfig;
pub use server::Server;
