//! Comparing two sets of rows that must be equal, while both are written and without locks.
//!
//! Each side first sums up the digests of its rows by [`buckets`]. The rows of buckets that differ
//! are read, and those that one side lacks become [`Suspects`], which are read again until it is
//! certain that no transaction on its way explains them. [`statements`] has the queries.

pub mod buckets;
pub mod statements;
mod suspects;

pub use suspects::{Difference, Observation, Seen, Suspects};

/// The tables that verification is asked for: their OID, and their name as SQL. Partitions of
/// replicated tables and the hidden tables of unique keys are verified with their tables.
pub const TABLES: &str = "
    SELECT c.oid, pg_catalog.format('%I.%I', n.nspname, c.relname)
    FROM (SELECT rel FROM shardman.sharded_table UNION ALL SELECT rel FROM shardman.replicated_table) AS t
         JOIN pg_catalog.pg_class AS c ON c.oid = t.rel
         JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
    WHERE NOT c.relispartition AND NOT pg_catalog.starts_with(n.nspname, 'shardman_')
    ORDER BY 2";

/// How many differences one check lists for a table.
pub const MOST_LISTED: usize = 100;
