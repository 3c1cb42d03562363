//! Finds the partitions of a sharded table, and gets them past what PostgreSQL refuses for foreign
//! partitions.

pub mod created_leaf;
pub mod flip;
pub mod hide;
pub mod lookup;
pub mod row_triggers;
pub mod schema_rights;
