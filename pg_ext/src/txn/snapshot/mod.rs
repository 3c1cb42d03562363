//! One snapshot of the whole cluster for REPEATABLE READ, and the refusals where
//! an isolation level cannot be kept over several nodes.

mod check;
mod current;
mod local_use;
mod statement;
pub mod take;

pub use check::{at_transaction, check_access, check_import};
pub use current::{is_of_the_cluster, join_cluster_snapshot};
pub use local_use::at_subtransaction;
pub use statement::{Taken, before_statement, before_waiting, may_concern};
pub use take::{after_setting, is_wanted};
