//! Foreign keys between sharded tables of one colocation group.
//!
//! Rows with equal distribution columns lie in partitions of the same number, and those on one node. So each local
//! partition has a plain foreign key to the local partition of the same number, and PostgreSQL itself checks and acts
//! where the rows are (`leaves.rs`). The parent has a constraint of its own, for `\d`, `information_schema` and DROP
//! CONSTRAINT; it is created by PostgreSQL while the leaves of both tables are hidden, and loses its triggers
//! (`add.rs`). The leaves' constraints depend on it, so that they go with it.
//!
//! FOREIGN KEY clauses are taken out of CREATE TABLE and ALTER TABLE
//! (`clauses.rs`): they come last, when the tables and their leaves are there.

mod add;
pub mod checks;
mod clauses;
mod follow;
mod leaves;
mod locks;
mod type_change;

pub use add::{add, add_defined, add_defined_everywhere, drop_named, drop_parent_triggers};
pub use checks::{
    fence_referenced, referencing_tables, refuse_reference_from_ordinary,
    refuse_reference_from_outside,
};
pub use clauses::{LeftOut, Taken, are_left_out, is_skipped, take_from_alter, take_from_create};
pub use follow::follow;
pub use leaves::{enforce, enforce_without_validation, link_leaf_keys};
pub use locks::{lock_for_alter, lock_for_drop};
pub use type_change::drop_around_type_change;
