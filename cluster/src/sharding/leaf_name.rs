//! Names of leaves.
//!
//! A partition's real table is `shardman_data.<name>` on its node, the foreign
//! table that stands for it elsewhere `shardman_remote.<name>`, the same name.
//! It carries the table id, so it is unique in the cluster by construction.

use std::fmt;

use crate::digits::parse_digits;
use crate::{PartitionNumber, TableId};

/// The schema of local partitions.
pub const LEAF_SCHEMA: &str = "shardman_data";
/// The schema of remote partitions.
pub const REMOTE_SCHEMA: &str = "shardman_remote";
/// The schema of the transfer targets of unfinished moves.
pub const MOVING_SCHEMA: &str = "shardman_moving";
/// The schema of replicas of other nodes' partitions.
pub const REPLICA_SCHEMA: &str = "shardman_replica";

const PREFIX: &str = "shard_";
/// NAMEDATALEN - 1 of stock PostgreSQL.
pub const LONGEST_NAME: usize = 63;

/// `shard_<table id>_<table name, shortened if it must be>_<partition number>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafName {
    /// The sharded table.
    pub table: TableId,
    /// The partition number.
    pub partition: PartitionNumber,
    printed: String,
}

impl LeafName {
    /// The name of a partition's leaf; at most 63 bytes, cut between characters.
    pub fn new(table: TableId, table_name: &str, partition: PartitionNumber) -> Self {
        let front = format!("{PREFIX}{table}_");
        let back = format!("_{partition}");
        let room = LONGEST_NAME - front.len() - back.len();
        let mut cut = table_name.len().min(room);
        while !table_name.is_char_boundary(cut) {
            cut -= 1;
        }
        let printed = format!("{front}{}{back}", &table_name[..cut]);
        LeafName { table, partition, printed }
    }

    /// Reads a name that [`LeafName::new`] printed; `None` for any other text.
    pub fn parse(name: &str) -> Option<Self> {
        let (table, rest) = name.strip_prefix(PREFIX)?.split_once('_')?;
        let (_, partition) = rest.rsplit_once('_')?;
        Some(LeafName {
            table: TableId(parse_digits(table)?),
            partition: PartitionNumber(parse_digits(partition)?),
            printed: name.to_owned(),
        })
    }

    /// The table's name in it, as far as it was not shortened: longest in the
    /// name of partition 0. A renamed table keeps its leaves' names.
    pub fn table_name(&self) -> &str {
        let rest = self.printed.strip_prefix(PREFIX).and_then(|rest| rest.split_once('_'));
        rest.and_then(|(_, rest)| rest.rsplit_once('_')).map_or("", |(name, _)| name)
    }

    /// The relation's name.
    pub fn as_str(&self) -> &str {
        &self.printed
    }
}

impl fmt::Display for LeafName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.printed)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_say_table_and_number() {
        let name = LeafName::new(TableId(12), "orders", PartitionNumber(3));
        assert_eq!(name.as_str(), "shard_12_orders_3");
    }

    #[test]
    fn other_names_are_not_leaves() {
        for other in
            ["orders_3", "shard_x_orders_3", "shard_1_orders_", "shard_1_3", "shard_+1_a_2"]
        {
            assert_eq!(LeafName::parse(other), None, "{other}");
        }
    }

    proptest! {
        #[test]
        fn any_table_name_fits_and_reads_back(table: u64, name in "[^\0]{1,63}", number in 0u16..1024) {
            let leaf = LeafName::new(TableId(table), &name, PartitionNumber(number));
            prop_assert!(leaf.as_str().len() <= LONGEST_NAME);
            let first = LeafName::new(TableId(table), &name, PartitionNumber(0));
            let again = LeafName::new(TableId(table), first.table_name(), PartitionNumber(number));
            prop_assert_eq!(&again, &leaf);
            prop_assert_eq!(LeafName::parse(leaf.as_str()), Some(leaf));
        }
    }
}
