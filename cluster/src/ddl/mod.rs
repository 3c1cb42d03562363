//! Schema changes: which statements reach which nodes, and what carries a
//! user's statement there.

mod carried;
mod coverage;
mod maintenance;
mod needed;
mod node_command;
mod password;
mod subject;

pub use carried::{CarriedStatement, ComputedValue, ForeignLeaves, Overloads, ResolvedName};
pub use coverage::{
    COVERAGE, Coverage, Elsewhere, Locks, OnSharded, Rows, coverage_of, print_coverage,
};
pub use maintenance::Maintenance;
pub use needed::{NeededObject, ObjectAddress, in_order_of_need, with_what_needs};
pub use node_command::{DroppedReplicas, NodeCommand, StatementLock, SubpartChange, TableLock};
pub use password::replace_password;
pub use subject::Subject;
