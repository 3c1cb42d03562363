//! One statement for each node: a query whose sharded tables are joined on their distribution columns is run by all
//! nodes at the same time, each over its own partitions.
//!
//! Planning: `rewrite` goes through the queries of a statement. What `apart` finds each node can do
//! by itself is cut in two by `split`, in one of the ways of `parts`: the *fragment*, a subquery that is sent to
//! the nodes (`lift` says which expressions go along), and what is made of its rows here. PostgreSQL plans the
//! rest, the fragment for this node's own partitions included (`own_partitions` leaves out the
//! others), and `path` puts a plan node on top that adds the rows of the other nodes. `states`
//! has aggregates that are begun there finished here. `outer_joins` and `decorrelation` make queries of
//! their own of sharded tables that only go with rows of others. `inline`, `push_down` and `unread_outputs`
//! simplify subqueries before they are cut, as PostgreSQL would afterwards.
//!
//! Running: `callbacks` are the executor's calls, `running` is the state behind them.

mod apart;
mod arrays;
mod callbacks;
mod claim;
mod constants;
mod correlated;
mod decorrelation;
mod distinct;
mod exchange;
mod explain;
mod filters;
mod flatten;
mod gather;
mod gathered;
mod grouping;
mod inline;
mod key_lists;
mod lift;
mod lists;
mod lookups;
mod meeting;
mod order;
mod outer_joins;
mod own_partitions;
mod parts;
mod path;
mod path_hook;
mod plan_cache;
mod private;
mod push_down;
mod query_checks;
mod rewrite;
mod running;
mod selects;
mod sorts;
mod source;
mod split;
mod spread;
mod states;
mod tables;
mod unread_outputs;
mod values;
mod write;
mod write_from;

pub use exchange::{
    KeptPart, MODE as EXCHANGE, Mode as ExchangeMode, at_subtransaction, at_transaction,
    finish as finish_scattering, forget as end_exchange, roll_back, scatter,
};
pub use key_lists::{HashPartition, divide_key_lists};
pub use own_partitions::{is_marked, mark, parts_of_list, trust};
pub(crate) use private::has_one_key;
pub use rewrite::{Rewritten, depend_on, rewrite};
pub use states::{combine, has_states, mark_as_begun, stop_before_final_functions};
pub use write::Write;

/// Installs the hooks and registers the plan nodes; called once, at load.
pub fn init() {
    own_partitions::init();
    path_hook::init();
    sorts::init();
    claim::init();
    exchange::init();
}
