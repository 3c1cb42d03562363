//! Distributed schemas: all tables of one are together on one node, and usable from every node.
//!
//! Its tables are sharded ones with one partition, in the schema's own colocation group. So one node runs whatever a
//! statement does with them, with PostgreSQL's own keys, constraints and actions (`ddl::common::keyless`), and a move
//! takes them all. `shardman.distributed_schema` lists these schemas (`ddl::common::distributed_schemas`). New tables
//! join the group automatically (`ddl::create_table::in_distributed_schema`), and other objects are created on every
//! node (`reach.rs`). Existing tables are converted together (`convert.rs`), and back again (`undo.rs`).

mod convert;
mod reach;
mod sql;
mod undo;

pub use reach::{after, reaches_every_node};
pub use sql::define_setting;
