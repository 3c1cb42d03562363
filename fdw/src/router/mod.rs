//! The router: point statements, planned without PostgreSQL's partition planner.
//!
//! If each sharded table of a statement is fixed to one value of its distribution
//! columns, all its rows are in one partition, and the statement means the same
//! when it names that leaf. The plan is one custom scan over the parent's range
//! table entry; which leaf it is follows from the parameters when it runs, so the
//! plan may be kept, takes one lock, and costs the same for any number of
//! partitions. On another node the whole statement is run there; on this one it is
//! planned for the leaf and run by the executor.
//!
//! A statement that is not proven to mean the same is left to the other planners, with a refusal that gives the reason.
//!
//! Planning: `plan` asks `decision`, which asks in turn `shape` for what a statement
//! consists of (`levels` are its queries), `security` for row security, `column_pins`
//! and `keys` for the value that it is about, `merge` whether a MERGE can be run for
//! each partition (`gather` reads a source here that is not on every node, with what `drawn` finds
//! to belong to this session), `writes` what it does to its target, `hoist` what is computed here,
//! and `expressions` whether the rest means the same at the leaf. The outcome is a
//! `routed` statement, kept in the plan as `private`.
//!
//! Execution: `callbacks` are the executor's calls and `running` is their state. `leaf` replaces tables with leaves,
//! `replicas` replaces leaves with local replicas, `memo` caches what the next execution can reuse, and
//! `statement_triggers` fires the target's statement-level triggers.

mod callbacks;
pub(crate) mod column_names;
pub(crate) mod column_pins;
pub(crate) mod column_ref;
pub(crate) mod columns;
pub(crate) mod decision;
mod drawn;
mod equalities;
mod explain;
pub(crate) mod expressions;
pub(crate) mod gather;
pub(crate) mod hoist;
pub(crate) mod keys;
mod leaf;
pub(crate) mod levels;
pub(crate) mod memo;
pub(crate) mod merge;
pub(crate) mod order_dependence;
pub(crate) mod partition_key;
pub(crate) mod plan;
mod private;
mod replicas;
pub(crate) mod routed;
pub(crate) mod rows;
mod running;
pub(crate) mod security;
pub(crate) mod shape;
pub(crate) mod statement_triggers;
mod unique;
pub(crate) mod writes;

pub use callbacks::init;
pub use column_names::misprinted_name;
pub use column_ref::ColumnRef;
pub use equalities::{same_for_all_rows, under_relabelling};
pub use levels::Levels;
pub use partition_key::{TextHash, hash_key};
pub use plan::{KeyObserver, Planned, plan};
pub(crate) use private::runs_for_each_partition;
