//! The *mark* by which a source tells its replica nodes that a copy has brought the transaction's earlier changes.

use super::MOVING_SCHEMA;
use crate::{PartitionNumber, TableId};

/// The name of the mark for a partition: a table in [`MOVING_SCHEMA`] that is published, written and dropped.
pub fn mark_name(table: TableId, partition: PartitionNumber) -> String {
    format!("copied_{table}_{partition}")
}

/// The partition that a message of the stream marks as copied, if it describes a mark.
pub fn marked_partition(message: &[u8]) -> Option<(TableId, PartitionNumber)> {
    let names = message.strip_prefix(b"R")?.get(4..)?;
    let name = names.strip_prefix(MOVING_SCHEMA.as_bytes())?.strip_prefix(b"\0copied_")?;
    let name = std::str::from_utf8(name.split(|byte| *byte == 0).next()?).ok()?;
    let (table, partition) = name.split_once('_')?;
    Some((TableId(table.parse().ok()?), PartitionNumber(partition.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: char, schema: &str, name: &str) -> Vec<u8> {
        format!("{kind}\0\0\0\x07{schema}\0{name}\0d\0\0").into_bytes()
    }

    #[test]
    fn only_the_description_of_a_mark_marks_a_partition() {
        let marked = (TableId(12), PartitionNumber(3));
        let name = mark_name(marked.0, marked.1);
        assert_eq!(marked_partition(&message('R', MOVING_SCHEMA, &name)), Some(marked));
        assert_eq!(marked_partition(&message('I', MOVING_SCHEMA, &name)), None);
        assert_eq!(marked_partition(&message('R', "public", &name)), None);
        assert_eq!(marked_partition(&message('R', MOVING_SCHEMA, "shard_12_t_3")), None);
        assert_eq!(marked_partition(b"R"), None);
    }
}
