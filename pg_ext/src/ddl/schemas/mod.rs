//! Distributed schemas: all tables of one are together on one node, and usable from every node.
//!
//! Its tables are sharded ones with one partition, in a colocation group that is the schema's own
//! (`home.rs`). So whatever a statement does with them, one node does it, with the keys, constraints
//! and actions that PostgreSQL has there (`crate::ddl::keyless`), and a move takes them all.
//! `shardman.distributed_schema` says which schemas are distributed. New tables get their group by
//! themselves (`new_tables.rs`), and what else is made in such a schema is made on every node
//! (`reach.rs`). Tables that are there already become such ones together (`convert.rs`),
//! and ordinary ones again (`undo.rs`).

mod convert;
mod reach;
mod sql;
mod undo;

pub use reach::{after, reaches_every_node};
pub use sql::define_setting;
