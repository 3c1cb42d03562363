//! What runs when rows change: replicated tables, row logs, unique and foreign keys across nodes, sequences,
//! triggers, and writes via the parent.

mod calls;
pub mod current_of;
mod portable;
pub mod range_ctids;
pub mod references;
pub mod replicated;
mod replication_triggers;
pub mod row_log;
pub mod sequence;
pub mod triggers;
pub mod unique;
pub mod via_parent;
