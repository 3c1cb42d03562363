//! The metadata worker: one background worker a node, whose second thread
//! keeps the metadata log and whose main thread brings its effects into
//! PostgreSQL. Backends talk to it over a Unix socket in the data directory.

mod applier;
mod background;
mod server_state;
mod wake_up;

pub use background::register;
