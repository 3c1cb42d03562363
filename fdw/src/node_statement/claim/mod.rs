//! `SELECT … ORDER BY … LIMIT n FOR UPDATE SKIP LOCKED` over all nodes: locks the first rows that can be
//! locked, and no others.
//!
//! The first rows are found without locks. They are then locked one by one until there are n, by a statement that names
//! the row's primary key and so goes to its node. A row that has changed meanwhile is rechecked there, as PostgreSQL
//! does, and a row that `SKIP LOCKED` omits makes room for the next.
//!
//! A row whose primary key has changed meanwhile is not found. It was locked while the statement ran, so
//! `SKIP LOCKED` may leave it out; a statement that waits may not, and gets the general plan.

mod callbacks;
mod path;
mod plan;
mod running;

pub use callbacks::init;
pub use path::{is_in, replace_paths};
pub use plan::claim;
