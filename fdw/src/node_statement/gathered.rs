//! The tables and sub-selects that are read before a statement is sent to the nodes.

use pgrx::pg_sys::{Node, Query};

use super::exchange::{Exchanged, Exchanging};
use super::private::Cut;

/// A query whose tables are kept together, and what stands in it as parameters.
pub struct Gathered {
    /// A copy.
    pub query: *mut Query,
    /// Each returns one row, whose columns are parameters from [`FIRST`] on, one after another. They may
    /// use those of earlier ones.
    pub sources: Vec<*mut Query>,
    /// Which of their rows each go to one node.
    pub cuts: Vec<Cut>,
    /// Parameters that stand for sub-selects, and those.
    pub selects: Vec<(i32, *mut Node)>,
    /// How many rows all of them are thought to return.
    pub rows: f64,
    /// What stands in place of tables whose rows are exchanged, by some column.
    pub exchange: Option<(Exchanging, Vec<Exchanged>)>,
}
