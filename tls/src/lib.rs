//! Encrypted connections to PostgreSQL servers, as libpq means them.
//!
//! [`Options`] are what a connection string says of encryption; they make the configuration of a
//! client. Whoever has a runtime connects with `driver`. Whoever has sockets of his own feeds a
//! [`Handshake`] and has [`Records`] then: two keys and two counters, which can go on to another
//! process with the socket.

mod certificate;
mod chain;
#[cfg(feature = "driver")]
pub mod driver;
mod goodbye;
mod handshake;
mod options;
mod records;
#[cfg(test)]
mod tests;
mod verifier;

pub use goodbye::Goodbye;
pub use handshake::Handshake;
pub use options::{Binding, KEYWORDS, Mode, Options, Problem, Way};
pub use records::{Content, Keys, Records};
pub use rustls::ClientConfig;
