//! Where this node keeps the rows of a managed table, and the indexes there: the
//! leaves of a sharded table, or a replicated table itself.

use cluster::TableId;
use cluster::identifier::Qualified;
use cluster::sharding::{LeafName, REPLICA_SCHEMA};
use pg::relation::qualified_name;
use pg::{Report, rows, syscache, transaction};
use pgrx::prelude::*;

use crate::catalog::{ranges, registry};
use crate::ha::replicas;
use crate::jobs::kind::LooseIndex;
use crate::jobs::top_level;

/// A table of this node with rows: a leaf, a subpartition, or the copy of a replicated table.
pub struct Leaf {
    /// A short name that is unique in the cluster; `None` for a replicated table.
    pub label: Option<String>,
    /// The table's name, qualified and quoted.
    pub qualified: String,
}

/// This node's leaves of a table, or their subpartitions, by name, or its copy; none if the table is gone.
pub fn leaves_of(table: TableId) -> Result<Vec<Leaf>, Report> {
    let sql = "SELECT c.relname::pg_catalog.text, pg_catalog.format('%I.%I', n.nspname, c.relname)
         FROM shardman.sharded_table AS t
              CROSS JOIN LATERAL pg_catalog.pg_partition_tree(t.rel) AS i
              JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.relid
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace
         WHERE t.table_id OPERATOR(pg_catalog.=) $1 AND c.relkind OPERATOR(pg_catalog.=) 'r'
         ORDER BY 1";
    let rows = transaction::in_transaction(|| rows::select(sql, &[(table.0 as i64).into()]))?;
    let leaf = |(name, qualified): (String, String)| {
        Some(Leaf { label: Some(LeafName::label(&name)?), qualified })
    };
    let leaves: Vec<_> = rows.into_iter().filter_map(leaf).collect();
    let copy = copy_of(table)?.map(|qualified| Leaf { label: None, qualified });
    Ok(leaves.into_iter().chain(copy).collect())
}

/// This node's replicas of other nodes' leaves of a table, or their subpartitions.
pub fn replicas_of(table: TableId) -> Result<Vec<Leaf>, Report> {
    transaction::in_transaction(|| {
        let has_ranges = ranges::of(table)?.is_some();
        let names = replicas::relations_of(table)?.into_iter().map(syscache::relation_name);
        let with_rows = names.filter(|name| LeafName::parse(name).is_some() != has_ranges);
        let leaf = |name: String| {
            Some(Leaf {
                label: Some(LeafName::label(&name)?),
                qualified: Qualified(REPLICA_SCHEMA, &name).to_string(),
            })
        };
        Ok(with_rows.filter_map(leaf).collect())
    })
}

/// The qualified and quoted name of a replicated table; `None` if the table is not replicated, or is gone.
pub fn copy_of(table: TableId) -> Result<Option<String>, Report> {
    transaction::in_transaction(|| {
        Ok(registry()?.replicated(table).map(|it| qualified_name(it.rel)))
    })
}

/// Indexes of this node's leaves of a table that are no parts of an index of
/// the parent, or those of its replicas, its copy or the copy's partitions, and of the TOAST tables of all these, by name.
pub fn loose_indexes_of(table: TableId) -> Result<Vec<LooseIndex>, Report> {
    let sql =
        "SELECT x.relname::pg_catalog.text,
                n.nspname::pg_catalog.text, d.indisvalid AND d.indisready
         FROM (SELECT i.relid
               FROM shardman.sharded_table AS t
                    CROSS JOIN LATERAL pg_catalog.pg_partition_tree(t.rel) AS i
               WHERE t.table_id OPERATOR(pg_catalog.=) $1 AND i.level OPERATOR(pg_catalog.>) 0
               UNION ALL
               SELECT oid FROM pg_catalog.pg_class
               WHERE relnamespace OPERATOR(pg_catalog.=) pg_catalog.to_regnamespace('shardman_replica')
                 AND pg_catalog.starts_with(relname::pg_catalog.text, pg_catalog.concat('shard_', $1, '_'))
               UNION ALL
               SELECT rel FROM shardman.replicated_table
               WHERE table_id OPERATOR(pg_catalog.=) $1
               UNION ALL
               SELECT i.relid
               FROM shardman.replicated_table AS t
                    CROSS JOIN LATERAL pg_catalog.pg_partition_tree(t.rel) AS i
               WHERE t.table_id OPERATOR(pg_catalog.=) $1 AND i.level OPERATOR(pg_catalog.>) 0) AS leaf (rel)
              JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) leaf.rel
              JOIN pg_catalog.pg_index AS d ON d.indrelid OPERATOR(pg_catalog.=) ANY (ARRAY[c.oid, c.reltoastrelid])
              JOIN pg_catalog.pg_class AS x ON x.oid OPERATOR(pg_catalog.=) d.indexrelid
              JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) x.relnamespace
         WHERE NOT x.relispartition
         ORDER BY 1";
    let rows = transaction::in_transaction(|| rows::select(sql, &[(table.0 as i64).into()]))?;
    let index = |(name, schema, is_valid)| LooseIndex { name, schema, is_valid };
    Ok(rows.into_iter().map(index).collect())
}

/// Names of the indexes of this node's leaves that are parts of an index of the
/// parent, given qualified and quoted.
pub fn leaf_indexes_of(index: &str) -> Result<Vec<String>, Report> {
    transaction::in_transaction(|| {
        let found = Spi::get_one_with_args::<Vec<String>>(
            "SELECT pg_catalog.array_agg(c.relname::pg_catalog.text ORDER BY c.relname)
             FROM pg_catalog.pg_inherits AS i
                  JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) i.inhrelid
             WHERE i.inhparent OPERATOR(pg_catalog.=) pg_catalog.to_regclass($1)",
            &[index.into()],
        )?;
        Ok(found.unwrap_or_default())
    })
}

/// Drops an index concurrently, whether it is valid or not.
pub fn drop_loose_index(index: &LooseIndex) -> Result<(), Report> {
    top_level::run(&format!("DROP INDEX CONCURRENTLY IF EXISTS {}", index.qualified()))
}
