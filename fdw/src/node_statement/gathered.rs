//! The tables and sub-selects that are read before a statement is sent to the nodes.

use pgrx::pg_sys::{Node, Query};

use super::exchange::{Exchanged, Exchanging};
use super::private::Cut;

/// A query whose tables are colocated, and what stands in it as parameters.
pub struct Gathered {
    /// The rewritten copy of the query.
    pub query: *mut Query,
    /// The queries that are run first. Each returns one row, whose columns become consecutive parameters from
    /// [`FIRST`](crate::router::gather::FIRST) on. A source may use the parameters of earlier ones.
    pub sources: Vec<*mut Query>,
    /// The sources whose rows each go to one node.
    pub cuts: Vec<Cut>,
    /// The sub-selects that were replaced, with their parameter numbers.
    pub selects: Vec<(i32, *mut Node)>,
    /// The estimated number of rows of all sources.
    pub rows: f64,
    /// What stands in place of tables whose rows are exchanged, by some column.
    pub exchange: Option<(Exchanging, Vec<Exchanged>)>,
}
