//! Statements that `pg_dump` and `pg_upgrade` have written.

pub mod pg_dump;
pub mod pg_upgrade;
