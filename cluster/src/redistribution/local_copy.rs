//! Partitions that are split or merged: each node copies the rows of its own.

use super::PACE;
use crate::identifier::quote_identifier;
use crate::ids::NodeId;
use crate::sharding::{Bound, LEAF_SCHEMA, LeafName, REMOTE_SCHEMA, TableDefinition};
use crate::sql_text::literal;

/// Refills the new table's partitions on node `me`. Both tables have the same key.
pub fn copy_locally(present: &TableDefinition, new: &TableDefinition, me: NodeId) -> Vec<String> {
    let leaf = |table: &TableDefinition, number, node| {
        let name = LeafName::new(table.table_id, &table.leaf_name, number);
        format!(
            "{}.{}",
            if node == me { LEAF_SCHEMA } else { REMOTE_SCHEMA },
            quote_identifier(name.as_str())
        )
    };
    let (columns, parent, key) =
        (new.stored_columns(), literal(&new.qualified_name()), new.distributed_by());
    let (sources, mut statements) = (present.layout(), Vec::new());
    for (number, bound, _) in new.layout().partitions().filter(|(.., node)| *node == me) {
        let (target, Bound { modulus, remainder }) = (leaf(new, number, me), bound);
        statements.push(format!("DELETE FROM {target}"));
        for (number, _, node) in sources.partitions().filter(|(_, other, _)| other.meets(bound)) {
            statements.push(format!(
                "INSERT INTO {target} ({columns}) OVERRIDING SYSTEM VALUE
                 SELECT {columns} FROM {} AS t
                 WHERE pg_catalog.satisfies_hash_partition({parent}::pg_catalog.regclass, {modulus}, {remainder}, {key}) AND {PACE}",
                leaf(present, number, node)
            ));
        }
    }
    statements
}
