//! A second level of partitions, below those of a sharded table.
//!
//! Only where a partition's rows are, its table is itself partitioned by ranges of a column. The other
//! nodes have one foreign table for all of it, as ever, and name that in what they send; PostgreSQL
//! looks for the ranges where the rows are. The ranges are the same in every partition and part of the
//! table's definition (`shardman.subpart`), so a node that joins, or gets a partition, makes the same.
//!
//! A list of values and a default partition differ only in their bounds, and count as ranges everywhere else.

mod apply;
mod bounds;
mod change;
mod restored;
mod retention;
mod statements;

pub use apply::apply;
pub use bounds::requested;
pub use change::apply_everywhere;
pub use restored::restored;
pub use retention::Reconciler;
pub use statements::{alter_partition, create_partition, drop_partitions, refuse_range_as_table};
