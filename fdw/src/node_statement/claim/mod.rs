//! `SELECT … ORDER BY … LIMIT n FOR UPDATE SKIP LOCKED` over all nodes: locks the first rows that can be
//! locked, and no others.
//!
//! Which rows come first is read without locks. Then they are locked one after the other, by a
//! statement that names the row's primary key and so goes to its node, until there are n. What has
//! changed meanwhile is looked at again there, as PostgreSQL does, and what `SKIP LOCKED` leaves out
//! makes room for the next.
//!
//! A row whose primary key has changed meanwhile is not found. It was locked while the statement ran, so
//! `SKIP LOCKED` may leave it out; a statement that waits may not, and gets the general plan.

mod callbacks;
mod path;
mod plan;
mod running;

pub use callbacks::init;
pub use path::replace_paths;
pub use plan::claim;
