//! Statements that follow PostgreSQL's grammar, whether or not a planner of shardman was built for them.
//!
//! Each has one right answer: a LIMIT comes with a total order, a window frame takes or leaves all peers, a row is
//! changed by at most one row of a source, and no expression can fail.
//!
//! - `marked`: text that knows which of its parts can be left out, for shrinking;
//! - `scope`: the columns that an expression may name;
//! - `expressions`, `sources`, `queries`, `writes`: draw those parts of the grammar;
//! - `layout`: tables, their distribution, views and policies;
//! - `comparison`: runs statements on a cluster and on a plain server.

mod comparison;
mod expressions;
mod layout;
mod marked;
mod queries;
mod scope;
mod sources;
mod writes;

pub use comparison::{Comparison, Findings};
