//! Statements that follow PostgreSQL's grammar, whether or not a planner of shardman was built for them.
//!
//! Each has one right answer: a LIMIT comes with a total order, a window frame takes or leaves all peers, a row is
//! changed by at most one row of a source, and no expression can fail.
//!
//! - `marked`: text that knows which of its parts can be left out, for shrinking;
//! - `scope`: the columns that an expression may name;
//! - `expressions`, `sources`, `queries`, `writes`: draw those parts of the grammar;
//! - `rare`: statements of shapes that those draw too seldom;
//! - `layout`: tables, their distribution, triggers, views and policies;
//! - `coverage`: which parts of the planners the statements reach;
//! - `comparison`: runs statements on a cluster and on a plain server.

mod comparison;
mod coverage;
mod expressions;
mod layout;
mod marked;
mod queries;
mod rare;
mod scope;
mod sources;
mod writes;

pub use comparison::{Comparison, Findings};
pub use coverage::Coverage;
pub use layout::{OTHER_ROLE, SUPERUSER_OBJECTS};
