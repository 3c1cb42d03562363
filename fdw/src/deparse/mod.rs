//! Remote SQL. Conditions are printed by PostgreSQL itself; the fixed shapes of
//! modifications are written out.

mod assignments;
mod casts;
mod conflict;
mod direct;
mod from;
mod leaf_schema;
mod modify;
mod order;
mod parameters;
mod printer;
mod query;
mod sample;
mod select;
mod statement;

pub use assignments::is_assigned_by_sub_select;
pub use conflict::{ALIAS, OnConflict, conflict_clause, recording_clause, skipping_clause};
pub use direct::{Direct, direct_statement};
pub use from::{Condition, From, JoinKind};
pub use leaf_schema::at_owner;
pub use modify::{
    batch_delete_statement, copy_statement, delete_statement, insert_statement, lock_statement,
    truncate_statement, update_statement,
};
pub use order::{Bound, SortKey, limit_clause};
pub use parameters::{Parameters, can_be_parameter, typed, without_domain_check};
pub use query::{RemoteQuery, query_statement, state_function};
pub use sample::with_drawn_seed;
pub use select::{RowLock, Select, select_statement};
pub use statement::statement;
