//! One snapshot of the whole cluster for REPEATABLE READ, and the refusals where
//! an isolation level cannot be kept over several nodes.

mod check;
mod current;
mod local_use;
mod restore_point;
mod statement;
mod take;

pub use check::{allowing_ddl, at_transaction, check_access, check_import};
pub use current::{is_of_the_cluster, isolation, joins_the_cluster};
pub use local_use::at_subtransaction;
pub use restore_point::create as create_restore_point;
pub use statement::{before_statement, before_waiting, may_concern};
pub use take::{after_setting, is_wanted};
