//! Joins of large tables that are not colocated: their rows are exchanged between the nodes.
//!
//! Each node reads its own partitions of a table once and divides the rows that count by the hash of the
//! columns that they are joined on, as if those were the distribution columns: one part for each node. `scatter`
//! does that, an aggregate function, so that it is an ordinary statement of each node, in the client's
//! transaction; `files` holds the parts in temporary files. Then the rest of the statement is one that each
//! node runs by itself: in place of the table stands `shardman.exchanged(…)`, a plan node (`scan`) that reads this
//! node's part here and `fetch`es the others from the nodes that keep them. `plan` puts all that into the
//! statement, and `choice` says whether it costs less than to have the rows travel to one node.

mod choice;
mod estimate;
mod fetch;
mod files;
mod functions;
mod plan;
mod rows;
mod scan;
mod scatter;

pub use choice::{Closed, MODE, Mode, is_cheaper, is_forced, is_open};
pub use files::{Part as KeptPart, at_subtransaction, at_transaction, end, forget, roll_back};
pub use plan::{Exchanged, Exchanging, beginning, name_of};
pub use scan::{add_path, init};
pub use scatter::{finish, scatter};
